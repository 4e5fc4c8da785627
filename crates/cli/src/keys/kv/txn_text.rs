//! A transaction as text: three sections, each ended by an empty line.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Parser as _;
use kvraft_client::proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use super::{
    options::{DelOptions, GetOptions, PutOptions, parse_lease},
    words::{quoted, words},
};
use crate::common::usage::brief;

/// A partially parsed transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sections {
    request: TxnRequest,
    /// Index of the current section. 3 means complete.
    section: usize,
    /// Number of lines read in the current section.
    line_count: usize,
}

/// One operation of a branch.
#[derive(clap::Parser)]
#[command(no_binary_name = true, disable_help_subcommand = true)]
enum Line {
    Put(PutOptions),
    Get(GetOptions),
    Del(DelOptions),
}

impl Sections {
    /// The title of the current section.
    pub(crate) fn title(&self) -> &'static str {
        match self.section {
            0 => "compares:",
            1 => "success requests (get, put, del):",
            _ => "failure requests (get, put, del):",
        }
    }

    /// True before the first line of a section.
    pub(crate) fn is_at_start(&self) -> bool {
        self.line_count == 0
    }

    /// Parses a line. Returns true if it ended the last section.
    pub(crate) fn push(&mut self, line: &str) -> Result<bool> {
        let line = line.trim();
        if line.is_empty() {
            self.section += 1;
            self.line_count = 0;
            return Ok(self.section > 2);
        }
        self.line_count += 1;
        match self.section {
            0 => self.request.compare.push(compare(line)?),
            1 => self.request.success.push(operation(line)?),
            _ => self.request.failure.push(operation(line)?),
        }
        Ok(false)
    }

    /// The transaction; sections that were not given are empty.
    pub(crate) fn finish(self) -> Result<TxnRequest> {
        let TxnRequest { compare, success, failure } = &self.request;
        if compare.is_empty() && success.is_empty() && failure.is_empty() {
            bail!("the transaction is empty: see `kvraft txn --help` for an example");
        }
        Ok(self.request)
    }
}

/// Reads `TARGET("KEY") OP "VALUE"`.
fn compare(line: &str) -> Result<Compare> {
    let malformed = || {
        format!(
            "malformed comparison: {line} (expected a form such as value(\"color\") = \"blue\")"
        )
    };
    let (target, rest) = line.split_once('(').with_context(malformed)?;
    let (key, rest) = quoted(rest.trim_start()).with_context(malformed)?;
    let rest = rest.trim_start().strip_prefix(')').with_context(malformed)?.trim_start();
    let at = rest.find('"').with_context(malformed)?;
    let (result, rest) = rest.split_at(at);
    let (value, rest) = quoted(rest).with_context(malformed)?;
    if !rest.trim().is_empty() {
        bail!("malformed comparison: {line} (unexpected {:?})", rest.trim());
    }
    let result = match result.trim() {
        "=" | "==" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        other => bail!("malformed comparison: {line} (unknown operator {other})"),
    };
    let text = String::from_utf8_lossy(&value);
    let invalid = || format!("malformed comparison: {line} ({text:?} is not a number)");
    let number = || text.parse::<i64>().with_context(invalid);
    let lease = || parse_lease(&text).ok().with_context(invalid);
    let (target, union) = match target.trim() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(lease()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(Bytes::from(value))),
        other => bail!("malformed comparison: {line} (unknown target {other})"),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

/// Reads `put …`, `get …` or `del …`.
fn operation(line: &str) -> Result<RequestOp> {
    let bad = || format!("bad operation: {line}");
    let words = words(line).with_context(bad)?.into_iter().map(OsString::from_vec);
    let parsed = Line::try_parse_from(words);
    let parsed = parsed.map_err(|error| anyhow::Error::msg(brief(&error))).with_context(bad)?;
    let request = match parsed {
        Line::Put(options) => Request::RequestPut(options.request().with_context(bad)?),
        Line::Get(options) => Request::RequestRange(options.request().with_context(bad)?),
        Line::Del(options) => Request::RequestDeleteRange(options.request().with_context(bad)?),
    };
    Ok(RequestOp { request: Some(request) })
}
