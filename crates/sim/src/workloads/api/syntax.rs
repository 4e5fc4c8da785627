//! The text form of `api` requests. `docs/reference/plans.md` describes it.

use std::{iter::Peekable, str::SplitWhitespace};

use bytes::Bytes;
use kvraft_base::{ClientId, LeaseId, MemberId, Revision};
use kvraft_kv::{
    Action as AuthAction, Alarm, AlarmKind, AuthQuery, CompactRequest, Compare, CompareTarget,
    DeleteRangeRequest, KeyValue, PutRequest, Query, RangeRequest, Request, RequestOp, SessionOp,
    SortOrder, SortTarget, TxnRequest,
};
use kvraft_raft::Change;
use kvraft_replica::LeaseRequest;

use super::scan::Scan;
use crate::{model::Model, plan::directive::ApiRequest, workloads::put, world::CallRequest};

/// The largest size of a key or a value, and the largest count.
const NUMBER_MAX: i64 = 1 << 20;

const FILL_COUNT_MAX: i64 = 1_000;
const FILL_SIZE_BYTES_MAX: u64 = 4 << 20;
const TTL_S_MAX: i64 = 600;
const SESSION_TTL_MS: u64 = 5_000;
const NESTING_MAX: usize = 16;

/// The state against which relative values, such as `edge-1`, are resolved.
#[derive(Debug)]
pub(super) struct Context<'a> {
    /// The newest revision that the client has seen.
    pub(super) revision: i64,
    pub(super) model: &'a Model,
    /// The next operation in the client's own session.
    pub(super) next_op: Option<SessionOp>,
}

#[derive(Clone, Debug)]
pub(super) struct Planned {
    /// The user, or `None` for root.
    pub(super) user: Option<Bytes>,
    pub(super) ask: CallRequest,
    pub(super) sequel: Sequel,
}

/// The client's action after a response.
#[derive(Clone, Debug)]
pub(super) enum Sequel {
    None,
    /// Continues a range that has more pairs.
    NextPage,
    NextPart(Box<Scan>),
    /// Sends the write again, as if the response had been lost.
    Repeat,
}

pub(super) fn parse(request: &ApiRequest, context: &Context<'_>) -> Result<Planned, String> {
    let mut parser = Parser { words: request.text.split_whitespace().peekable(), context };
    let user = Some(request.user.as_str()).filter(|user| *user != "root").map(bytes);
    let verb = parser.word("request")?;
    let (ask, sequel) = match verb {
        "scan" => {
            parser.scan().map(|scan| (scan.next_request(), Sequel::NextPart(Box::new(scan))))?
        }
        "twice" => (parser.command(context.next_op, None)?, Sequel::Repeat),
        "within" => {
            let size_bytes = number(parser.word("bytes")?, 0, NUMBER_MAX)?.unsigned_abs();
            (parser.command(None, Some(size_bytes))?, Sequel::None)
        }
        "list" | "stream" => (parser.request(verb)?, Sequel::NextPage),
        _ => (parser.request(verb)?, Sequel::None),
    };
    match parser.words.next() {
        None => Ok(Planned { user, ask, sequel }),
        Some(word) => Err(format!("unexpected word: {word}")),
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn number(word: &str, least: i64, most: i64) -> Result<i64, String> {
    let number = word.parse().ok().filter(|it| (least..=most).contains(it));
    number.ok_or_else(|| format!("not a number from {least} to {most}: {word}"))
}

/// Parses a number, or an offset such as `edge-1` from the boundary that `edge` returns.
fn relative(word: &str, least: i64, most: i64, edge: impl Fn() -> u64) -> Result<i64, String> {
    let Some(offset) = word.strip_prefix("edge") else { return number(word, least, most) };
    Ok(number(offset, -NUMBER_MAX, NUMBER_MAX)?.saturating_add_unsigned(edge()).clamp(least, most))
}

/// Expands `TEXT*N` to N bytes, with `suffix` after the text.
fn padded(word: &str, suffix: &str, padding: u8) -> Result<Bytes, String> {
    let (text, size) = word.split_once('*').unwrap_or((word, "0"));
    let mut bytes = [text, suffix].concat().into_bytes();
    let size = usize::try_from(number(size, 0, NUMBER_MAX)?).unwrap_or_default();
    bytes.resize(size.max(bytes.len()), padding);
    Ok(bytes.into())
}

fn key(word: &str, suffix: &str) -> Result<Bytes, String> {
    let key = padded(word, suffix, b'_')?;
    (!key.is_empty()).then_some(key).ok_or_else(|| "a key cannot be empty".to_owned())
}

fn choice<T: Copy>(word: &str, choices: &[(&str, T)]) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| *name == word).map(|(_, value)| *value);
    let names = || choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    found.ok_or_else(|| format!("not one of {}: {word}", names()))
}

struct Parser<'a> {
    words: Peekable<SplitWhitespace<'a>>,
    context: &'a Context<'a>,
}

impl<'a> Parser<'a> {
    fn word(&mut self, what: &str) -> Result<&'a str, String> {
        self.words.next().ok_or_else(|| format!("missing: {what}"))
    }

    fn request(&mut self, verb: &str) -> Result<CallRequest, String> {
        Ok(CallRequest::Write(match verb {
            "put" => Request::Put(self.put()?),
            "delete" => Request::DeleteRange(self.delete()?),
            "txn" => match self.txn(0)? {
                txn if txn.is_readonly() => {
                    let linearizable = !txn.is_serializable();
                    return Ok(CallRequest::Read { query: Query::Txn(txn), linearizable });
                }
                txn => Request::Txn(txn),
            },
            "fill" => Request::Txn(self.fill()?),
            "compact" => {
                Request::Compact(CompactRequest { revision: self.back()?, physical: false })
            }
            "grant" => Request::GrantLease {
                lease: self.lease()?,
                ttl_s: number(self.word("seconds")?, -1, TTL_S_MAX)?,
            },
            "revoke" => Request::RevokeLease { lease: self.lease()? },
            "raise" | "disarm" => {
                let kinds = [("nospace", AlarmKind::NoSpace), ("corrupt", AlarmKind::Corrupt)];
                let kind = choice(self.word("alarm")?, &kinds)?;
                let alarm = Alarm { member: MemberId(1), kind };
                Request::SetAlarm { alarm, is_raised: verb == "raise" }
            }
            "quota" => {
                let prefix = bytes(self.word("prefix")?);
                let limit = self.word("bytes")?;
                let used = || self.context.model.usage(&prefix, i64::MAX).1;
                let limit =
                    (limit != "none").then(|| relative(limit, 0, i64::MAX, used)).transpose()?;
                let request =
                    Request::SetQuota { prefix, size_bytes_max: limit.map(i64::unsigned_abs) };
                request.check(1).map_err(|error| error.to_string())?;
                request
            }
            "open-session" => Request::OpenSession { ttl_ms: SESSION_TTL_MS },
            "close-session" => Request::CloseSession {
                client: self.context.model.newest_session().unwrap_or(ClientId(1)),
            },
            "keep-alive" | "time-to-live" => {
                let renew = verb == "keep-alive";
                return Ok(CallRequest::Lease(LeaseRequest { lease: self.lease()?, renew }));
            }
            "defragment" => return Ok(CallRequest::Defragment),
            "transfer" => return Ok(CallRequest::Transfer(None)),
            // Only the operator knows which changes leave a quorum, so this one must be refused.
            "demote-unknown" => {
                return Ok(CallRequest::Members(vec![Change::Demote { id: MemberId(u64::MAX) }]));
            }
            "get" | "list" | "stream" => return self.read(verb),
            _ => return Ok(CallRequest::Read { query: self.query(verb)?, linearizable: true }),
        }))
    }

    fn query(&mut self, verb: &str) -> Result<Query, String> {
        Ok(match verb {
            "hash" => Query::HashKv { revision: self.back()? },
            "hash-all" => Query::Hash,
            "lease-keys" => Query::Lease { lease: self.lease()? },
            "leases" => Query::Leases,
            "quotas" => Query::Quotas,
            "may-keep-alive" => Query::CheckAccess(AuthAction::KeepAlive { lease: self.lease()? }),
            "may-watch" => Query::CheckAccess(AuthAction::Watch(vec![self.span()?])),
            "may-connect" => Query::CheckAccess(AuthAction::Any),
            "may-administer" => Query::CheckAccess(AuthAction::Admin),
            "auth-status" => Query::Auth(AuthQuery::Status),
            "user" => Query::Auth(AuthQuery::User { name: bytes(self.word("name")?) }),
            "role" => Query::Auth(AuthQuery::Role { name: bytes(self.word("name")?) }),
            "users" => Query::Auth(AuthQuery::Users),
            "roles" => Query::Auth(AuthQuery::Roles),
            _ => return Err(format!("no such request: {verb}")),
        })
    }

    /// A read-only transaction stays a read, which has neither a session nor a limit.
    fn command(
        &mut self,
        session: Option<SessionOp>,
        deletion_bytes_max: Option<u64>,
    ) -> Result<CallRequest, String> {
        let verbs = ["put", "delete", "txn", "grant", "revoke", "compact"].map(|it| (it, it));
        let verb = choice(self.word("write")?, &verbs)?;
        Ok(match self.request(verb)? {
            CallRequest::Write(request) => {
                CallRequest::Command { request, session, deletion_bytes_max }
            }
            read => read,
        })
    }

    fn scan(&mut self) -> Result<Scan, String> {
        let size_bytes = usize::try_from(number(self.word("bytes")?, 1, NUMBER_MAX)?).unwrap_or(1);
        let it = self.range()?;
        let filters = [
            it.min_mod_revision,
            it.max_mod_revision,
            it.min_create_revision,
            it.max_create_revision,
        ];
        if (it.sort_order, it.sort_target, filters)
            != (SortOrder::None, SortTarget::Key, [Revision(0); 4])
        {
            return Err("`scan` neither sorts nor filters".to_owned());
        }
        Ok(Scan::new(it, size_bytes))
    }

    fn read(&mut self, verb: &str) -> Result<CallRequest, String> {
        let range = self.range()?;
        let is_sorted = (range.sort_order, range.sort_target) != (SortOrder::None, SortTarget::Key);
        if verb != "get" && (is_sorted || range.count_only || range.range_end.is_empty()) {
            return Err(format!(
                "`{verb}` reads the pairs of FIRST..END in the order of their keys"
            ));
        }
        let linearizable = !range.serializable;
        let query = if verb == "stream" { Query::RangePage(range) } else { Query::Range(range) };
        Ok(CallRequest::Read { query, linearizable })
    }

    fn lease(&mut self) -> Result<LeaseId, String> {
        number(self.word("lease")?, 1, NUMBER_MAX).map(LeaseId)
    }

    fn back(&mut self) -> Result<Revision, String> {
        let word = self.word("back")?;
        self.revision(word, Revision(self.context.model.newest().compacted))
    }

    /// The current pair of a key, whose fields are the boundaries of comparisons and filters.
    fn pair(&self, key: &[u8]) -> KeyValue {
        self.context.model.pairs(key, b"", i64::MAX).pop().cloned().unwrap_or_default()
    }

    /// Counts back from the newest revision that the client has seen. `none` is revision 0.
    fn revision(&self, word: &str, edge: Revision) -> Result<Revision, String> {
        if word.starts_with("edge") {
            return relative(word, 1, i64::MAX, || edge.0.unsigned_abs()).map(Revision);
        }
        let back = (word != "none").then(|| number(word, -NUMBER_MAX, NUMBER_MAX)).transpose()?;
        Ok(Revision(back.map_or(0, |back| (self.context.revision - back).max(1))))
    }

    fn value(word: &str) -> Result<Bytes, String> {
        if word == "-" { Ok(Bytes::new()) } else { padded(word, "", 0) }
    }

    fn span(&mut self) -> Result<(Bytes, Bytes), String> {
        let word = self.word("range")?;
        match word.split_once("..") {
            None => Ok((key(word, "")?, Bytes::new())),
            Some((first, "")) => Ok((key(first, "")?, Bytes::from_static(b"\0"))),
            Some((first, end)) => Some((key(first, "")?, key(end, "")?))
                .filter(|(first, end)| first < end)
                .ok_or_else(|| format!("the range is empty: {word}")),
        }
    }

    /// The next option of an operation, as its name and value.
    fn option(&mut self) -> Option<(&'a str, &'a str)> {
        let word = self
            .words
            .next_if(|it| !["put", "get", "delete", "txn", "else", "end"].contains(it))?;
        Some(word.split_once('=').unwrap_or((word, "")))
    }

    fn put(&mut self) -> Result<PutRequest, String> {
        let mut request = put(key(self.word("key")?, "")?, Self::value(self.word("value")?)?);
        while let Some(option) = self.option() {
            match option {
                ("lease", word) => request.lease = LeaseId(number(word, 1, NUMBER_MAX)?),
                ("prev-kv", "") => request.prev_kv = true,
                ("ignore-value", "") => request.ignore_value = true,
                ("ignore-lease", "") => request.ignore_lease = true,
                (name, _) => return Err(format!("no such option of a put: {name}")),
            }
        }
        Ok(request)
    }

    fn delete(&mut self) -> Result<DeleteRangeRequest, String> {
        let (key, range_end) = self.span()?;
        Ok(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.words.next_if_eq(&"prev-kv").is_some(),
        })
    }

    fn range(&mut self) -> Result<RangeRequest, String> {
        use kvraft_kv::SortTarget as T;
        let targets = [
            ("key", T::Key),
            ("version", T::Version),
            ("create", T::Create),
            ("mod", T::Mod),
            ("value", T::Value),
        ];
        let (key, range_end) = self.span()?;
        let model = self.context.model;
        let compacted = Revision(model.newest().compacted);
        let KeyValue { mod_revision: modified, create_revision: created, .. } = self.pair(&key);
        let mut range = RangeRequest { key, range_end, ..RangeRequest::default() };
        while let Some(option) = self.option() {
            let count = || model.pairs(&range.key, &range.range_end, i64::MAX).len() as u64;
            match option {
                ("limit", word) => range.limit = relative(word, 0, NUMBER_MAX, count)?,
                ("back", word) => range.revision = self.revision(word, compacted)?,
                ("sort", word) => range.sort_target = choice(word, &targets)?,
                ("ascend", "") => range.sort_order = SortOrder::Ascend,
                ("descend", "") => range.sort_order = SortOrder::Descend,
                ("serializable", "") => range.serializable = true,
                ("keys-only", "") => range.keys_only = true,
                ("count-only", "") => range.count_only = true,
                ("min-mod", word) => range.min_mod_revision = self.revision(word, modified)?,
                ("max-mod", word) => range.max_mod_revision = self.revision(word, modified)?,
                ("min-create", word) => range.min_create_revision = self.revision(word, created)?,
                ("max-create", word) => range.max_create_revision = self.revision(word, created)?,
                (name, _) => return Err(format!("no such option of a range: {name}")),
            }
        }
        Ok(range)
    }

    fn fill(&mut self) -> Result<TxnRequest, String> {
        let prefix = self.word("key")?;
        let first = number(self.word("first")?, 0, NUMBER_MAX)?;
        let word = self.word("count")?;
        let ops_max = || self.context.model.newest().txn_ops_max as u64;
        let count = relative(word, 1, FILL_COUNT_MAX, ops_max)?;
        let value = Self::value(self.word("value")?)?;
        // An `edge` count is known only at run time, so validate its largest value.
        let count_max = word.parse().unwrap_or(FILL_COUNT_MAX.unsigned_abs());
        if count_max * (key(prefix, "")?.len() + value.len()) as u64 > FILL_SIZE_BYTES_MAX {
            return Err(format!("a `fill` has at most {FILL_SIZE_BYTES_MAX} bytes"));
        }
        let op =
            |number| Ok(RequestOp::Put(put(key(prefix, &format!("{number:04}"))?, value.clone())));
        Ok(TxnRequest {
            success: (first..first + count).map(op).collect::<Result<_, String>>()?,
            ..TxnRequest::default()
        })
    }

    fn compare(&mut self) -> Result<Compare, String> {
        use kvraft_kv::CompareResult as R;
        let (key, range_end) = self.span()?;
        let field = self.word("field")?;
        let relations = [("=", R::Equal), ("!=", R::NotEqual), ("<", R::Less), (">", R::Greater)];
        let result = choice(self.word("relation")?, &relations)?;
        let operand = self.word("operand")?;
        let pair = self.pair(&key);
        let target = match field {
            "version" => CompareTarget::Version(number(operand, 0, NUMBER_MAX)?),
            "create" => CompareTarget::Create(self.revision(operand, pair.create_revision)?),
            "mod" => CompareTarget::Mod(self.revision(operand, pair.mod_revision)?),
            "value" => CompareTarget::Value(Self::value(operand)?),
            "lease" => CompareTarget::Lease(LeaseId(number(operand, 0, NUMBER_MAX)?)),
            _ => return Err(format!("not one of version, create, mod, value, lease: {field}")),
        };
        Ok(Compare { result, target, key, range_end })
    }

    fn txn(&mut self, depth: usize) -> Result<TxnRequest, String> {
        if depth > NESTING_MAX {
            return Err(format!("transactions nest at most {NESTING_MAX} deep"));
        }
        let mut compare = Vec::new();
        while choice(self.word("then")?, &[("if", true), ("then", false)])? {
            compare.push(self.compare()?);
        }
        Ok(TxnRequest {
            compare,
            success: self.branch("else", depth)?,
            failure: self.branch("end", depth)?,
        })
    }

    fn branch(&mut self, end: &str, depth: usize) -> Result<Vec<RequestOp>, String> {
        let mut ops = Vec::new();
        loop {
            ops.push(match self.word(end)? {
                "put" => RequestOp::Put(self.put()?),
                "get" => RequestOp::Range(self.range()?),
                "delete" => RequestOp::DeleteRange(self.delete()?),
                "txn" => RequestOp::Txn(self.txn(depth + 1)?),
                word if word == end => return Ok(ops),
                word => return Err(format!("not one of put, get, delete, txn, {end}: {word}")),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn edge_counts_from_the_boundary_within_the_valid_range() {
        let parse = |word| super::relative(word, 1, 9, || 5).ok();
        let parsed = ["edge-1", "edge+0", "edge+7", "3", "edge"].map(parse);
        assert_eq!(parsed, [Some(4), Some(5), Some(9), Some(3), None]);
    }
}
