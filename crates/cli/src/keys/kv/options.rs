//! The options of each operation, and their conversion to requests. Shared by commands, transaction
//! lines and the prompt.

use std::{
    ffi::OsString,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kvraft_client::{
    Client, WatchBuilder, prefix_end,
    proto::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
};

use super::words::in_quotes;

/// Options of `put`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct PutOptions {
    /// The key
    key: OsString,
    /// The value
    value: Option<OsString>,
    /// Also return the previous key and value
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    ignore_lease: bool,
    /// Lease to attach, in hexadecimal
    #[arg(long, value_name = "ID", value_parser = parse_lease, default_value = "0")]
    lease: i64,
}

/// Options of `get`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct GetOptions {
    #[command(flatten)]
    span: Span,
    /// Maximum number of keys to return; 0 means no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: i64,
    /// Revision to read at; 0 means the latest
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// Field to sort by
    #[arg(long, value_enum, ignore_case = true, value_name = "TARGET")]
    sort_by: Option<SortBy>,
    /// Sort order
    #[arg(long, value_enum, ignore_case = true, value_name = "ORDER")]
    order: Option<Order>,
    /// Return only the keys
    #[arg(long)]
    keys_only: bool,
    /// Return only the number of keys
    #[arg(long)]
    count_only: bool,
    /// Print only the values (with -w simple)
    #[arg(long)]
    print_value_only: bool,
    /// l: linearizable; s: serializable, which is faster and may be stale
    #[arg(long, value_enum, value_name = "KIND", default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
}

/// Options of `del`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct DelOptions {
    #[command(flatten)]
    span: Span,
    /// Skip the warning and the pause of 2 seconds that precede deleting a range or all keys
    #[arg(long)]
    range: bool,
    /// Also return the deleted keys and values
    #[arg(long)]
    prev_kv: bool,
}

/// The scope of a deletion that is likely a mistake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DelWarning {
    /// Two arguments delete a whole range, and not just two keys. Both bounds are quoted.
    Range { key: String, end: String },
    /// An empty prefix may come from an unset shell variable.
    AllKeys,
}

/// Options of `compact`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct CompactOptions {
    /// History before this revision is deleted
    pub(crate) revision: i64,
    /// Wait until the space is freed
    #[arg(long)]
    pub(crate) physical: bool,
}

/// Options of `watch`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct WatchOptions {
    /// The key, or the start of the range
    key: Option<OsString>,
    /// The end of the range, exclusive
    range_end: Option<OsString>,
    /// The command to run for each event, and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// All keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// All keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Revision to start from; 0 means the next one
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// Also print the previous key and value
    #[arg(long)]
    prev_kv: bool,
    /// Also print periodic progress notifications with the revision reached
    #[arg(long)]
    progress_notify: bool,
}

/// A key or a key range.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Span {
    /// The key, or the start of the range
    key: OsString,
    /// The end of the range, exclusive
    range_end: Option<OsString>,
    /// All keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// All keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum SortBy {
    Create,
    Key,
    Modify,
    Value,
    Version,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Order {
    Ascend,
    Descend,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Consistency {
    #[value(name = "l", alias = "linearizable")]
    Linearizable,
    #[value(name = "s", alias = "serializable")]
    Serializable,
}

/// The parts of a range response to print.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Show {
    /// Keys and values.
    #[default]
    Pairs,
    /// Only values.
    Values,
    /// Only the count.
    Count,
}

impl PutOptions {
    /// Whether the put still lacks a value, which the caller must supply with `set_value`.
    pub(crate) fn wants_value(&self) -> bool {
        self.value.is_none() && !self.ignore_value
    }

    /// Sets a value that was not given as an argument.
    pub(crate) fn set_value(&mut self, value: Vec<u8>) {
        self.value = Some(OsString::from_vec(value));
    }

    pub(crate) fn request(self) -> Result<PutRequest> {
        ensure!(!self.wants_value(), "put needs a key and a value");
        Ok(PutRequest {
            key: to_bytes(self.key),
            value: self.value.map(to_bytes).unwrap_or_default(),
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

impl GetOptions {
    /// The parts of the response to print.
    pub(crate) fn show(&self) -> Show {
        match (self.count_only, self.print_value_only) {
            (true, _) => Show::Count,
            (false, true) => Show::Values,
            (false, false) => Show::Pairs,
        }
    }

    /// Whether this reads a single key with default options.
    pub(crate) fn is_plain(&self) -> bool {
        let plain = |key| RangeRequest { key, ..RangeRequest::default() };
        let is_plain = |request: RangeRequest| request == plain(request.key.clone());
        !self.print_value_only && self.clone().request().is_ok_and(is_plain)
    }

    pub(crate) fn request(self) -> Result<RangeRequest> {
        ensure!(
            !(self.keys_only && self.count_only),
            "--keys-only and --count-only cannot be set at the same time"
        );
        let (key, range_end) = self.span.bounds()?;
        let sort_order = match self.order {
            Some(Order::Ascend) => SortOrder::Ascend,
            Some(Order::Descend) => SortOrder::Descend,
            None => SortOrder::None,
        };
        let sort_target = match self.sort_by {
            Some(SortBy::Create) => SortTarget::Create,
            Some(SortBy::Modify) => SortTarget::Mod,
            Some(SortBy::Value) => SortTarget::Value,
            Some(SortBy::Version) => SortTarget::Version,
            Some(SortBy::Key) | None => SortTarget::Key,
        };
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev,
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable: matches!(self.consistency, Consistency::Serializable),
            keys_only: self.keys_only,
            count_only: self.count_only,
            ..RangeRequest::default()
        })
    }
}

impl DelOptions {
    /// Returns a warning if the deletion is likely a mistake.
    pub(crate) fn warning(&self) -> Option<DelWarning> {
        let Span { key, range_end, prefix, from_key } = &self.span;
        let end = range_end.as_ref().filter(|end| !end.is_empty());
        match (*prefix || *from_key, end) {
            _ if self.range => None,
            (true, None) if key.is_empty() => Some(DelWarning::AllKeys),
            (false, Some(end)) => {
                let [key, end] = [key, end].map(|key| in_quotes(key.as_bytes()));
                Some(DelWarning::Range { key, end })
            }
            _ => None,
        }
    }

    pub(crate) fn request(self) -> Result<DeleteRangeRequest> {
        let (key, range_end) = self.span.bounds()?;
        Ok(DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }
}

impl WatchOptions {
    /// Whether no keys were given.
    pub(crate) fn is_empty(&self) -> bool {
        self.key.is_none()
    }

    /// The command to run for each event. Empty if there is none.
    pub(crate) fn command(&self) -> &[OsString] {
        &self.command
    }

    pub(crate) fn watch(&self, client: &Client) -> Result<WatchBuilder> {
        let key = self.key.clone().context("specify a key to watch, or --prefix '' for all")?;
        let range_end = self.range_end.clone();
        let span = Span { key, range_end, prefix: self.prefix, from_key: self.from_key };
        let (key, range_end) = span.bounds()?;
        let mut watch = client.watch(key).range_end(range_end).start_revision(self.rev);
        if self.prev_kv {
            watch = watch.prev_kv();
        }
        if self.progress_notify {
            watch = watch.progress();
        }
        Ok(watch)
    }
}

impl Span {
    /// The key as it was typed.
    pub(crate) fn key(&self) -> Bytes {
        to_bytes(self.key.clone())
    }

    /// Returns the request's `key` and `range_end`.
    pub(crate) fn bounds(self) -> Result<(Bytes, Bytes)> {
        let everything = Bytes::from_static(b"\0");
        let key = to_bytes(self.key);
        let range_end = self.range_end.map(to_bytes);
        match (self.prefix, self.from_key, range_end) {
            (true, true, _) => bail!("--prefix and --from-key cannot be set at the same time"),
            (true, _, Some(_)) => bail!("a range end and --prefix cannot be set at the same time"),
            (_, true, Some(_)) => {
                bail!("a range end and --from-key cannot be set at the same time")
            }
            (true, false, None) | (false, true, None) if key.is_empty() => {
                Ok((everything.clone(), everything))
            }
            (true, false, None) => {
                let end = prefix_end(&key);
                Ok((key, end))
            }
            (false, true, None) => Ok((key, everything)),
            (false, false, range_end) => Ok((key, range_end.unwrap_or_default())),
        }
    }
}

/// Parses a hexadecimal lease id, as printed by etcdctl or kvraft. They print a negative id with a
/// sign and as its two's complement, respectively.
pub(crate) fn parse_lease(text: &str) -> Result<i64, String> {
    let unsigned = u64::from_str_radix(text, 16).map(u64::cast_signed);
    let id = unsigned.or_else(|_| i64::from_str_radix(text, 16));
    id.map_err(|_| "not a lease id in hexadecimal".to_owned())
}

fn to_bytes(text: OsString) -> Bytes {
    text.into_vec().into()
}
