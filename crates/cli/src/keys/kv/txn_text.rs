//! A transaction as text: three sections, each ended by an empty line.
//!
//! Invariant: no proper prefix of a transaction's text is a transaction, so a writer that fails
//! changes nothing.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use clap::Parser as _;
use kvraft_base::limits::TXN_OPS_CEILING;
use kvraft_client::proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};
use kvraft_input::Limit;

use super::{
    options::{DelOptions, DelWarning, GetOptions, PutOptions, parse_lease},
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
    /// Size of the lines read in all sections.
    size_bytes: u64,
    warnings: Vec<DelWarning>,
}

/// A complete transaction.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) request: TxnRequest,
    /// The warnings about its deletions.
    pub(crate) warnings: Vec<DelWarning>,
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

    /// The size limit for the next line.
    ///
    /// # Errors
    /// The current section has more lines than any server accepts.
    pub(crate) fn next_limit(&self) -> Result<Limit> {
        ensure!(
            self.line_count <= TXN_OPS_CEILING,
            "input has more than {TXN_OPS_CEILING} lines, the limit for a section of a transaction"
        );
        Ok(Limit::REQUEST.after(self.size_bytes))
    }

    /// Parses a line. Returns true if it ended the last section.
    pub(crate) fn push(&mut self, line: &str) -> Result<bool> {
        self.size_bytes += line.len() as u64 + 1;
        let line = line.trim();
        if line.is_empty() {
            self.section += 1;
            self.line_count = 0;
            return Ok(self.section > 2);
        }
        self.line_count += 1;
        match self.section {
            0 => self.request.compare.push(compare(line)?),
            1 => self.request.success.push(operation(line, &mut self.warnings)?),
            _ => self.request.failure.push(operation(line, &mut self.warnings)?),
        }
        Ok(false)
    }

    /// Returns the transaction, unless it is incomplete or empty.
    pub(crate) fn finish(self) -> Result<Transaction> {
        ensure!(
            self.section > 2,
            "the transaction was not run, because the input ended in section {} of 3; end each \
             section with an empty line, even if it has no other lines",
            self.section + 1
        );
        let TxnRequest { compare, success, failure } = &self.request;
        if compare.is_empty() && success.is_empty() && failure.is_empty() {
            bail!("the transaction is empty: see `kvraft txn --help` for an example");
        }
        Ok(Transaction { request: self.request, warnings: self.warnings })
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

/// Reads `put …`, `get …` or `del …`, and adds any warning about it to `warnings`.
fn operation(line: &str, warnings: &mut Vec<DelWarning>) -> Result<RequestOp> {
    let bad = || format!("bad operation: {line}");
    let words = words(line).with_context(bad)?.into_iter().map(OsString::from_vec);
    let parsed = Line::try_parse_from(words);
    let parsed = parsed.map_err(|error| anyhow::Error::msg(brief(&error))).with_context(bad)?;
    let request = match parsed {
        Line::Put(options) => Request::RequestPut(options.request().with_context(bad)?),
        Line::Get(options) => Request::RequestRange(options.request().with_context(bad)?),
        Line::Del(options) => {
            warnings.extend(options.warning());
            Request::RequestDeleteRange(options.request().with_context(bad)?)
        }
    };
    Ok(RequestOp { request: Some(request) })
}
