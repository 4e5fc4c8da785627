//! Requests to one server's JSON API. An error holds the server's message.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_harness::map_parallel;
use kvraft_http::{Request, Response};
use serde_json::{Value, json};

use crate::history::{Reading, Record, WRITES};

/// Exceeds the servers' `request-timeout`, so that their own error arrives first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

fn request(address: &str, line: &str, body: &str) -> Result<String> {
    let request = Request::new(address, line, body);
    let Response { status, body, .. } = request.send_blocking_within(RESPONSE_TIMEOUT)?;
    if status != 200 {
        let error: Value = serde_json::from_str(&body).unwrap_or_default();
        bail!("{}", error["message"].as_str().unwrap_or(&body));
    }
    Ok(body)
}

fn call(address: &str, path: &str, body: &Value) -> Result<Value> {
    Ok(serde_json::from_str(&request(address, &format!("POST {path}"), &body.to_string())?)?)
}

pub(crate) fn metric(address: &str, name: &str) -> Result<f64> {
    let page = request(address, "GET /metrics", "")?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("there is no metric {name}"))?.parse()?)
}

/// Writes `record`. A retry has no further effect.
pub(crate) fn write(address: &str, record: &Record) -> Result<()> {
    let key = STANDARD.encode(&record.key);
    let operation = match &record.value {
        Some(value) => json!({"request_put": {"key": key, "value": STANDARD.encode(value)}}),
        None => json!({"request_delete_range": {"key": key}}),
    };
    let is_older =
        json!({"key": key, "target": "MOD", "result": "LESS", "mod_revision": record.revision});
    call(address, "/v3/kv/txn", &json!({"compare": [is_older], "success": [operation]})).map(drop)
}

/// Reads the keys from `key` up to `end`, or only `key` if `end` is empty.
fn range(address: &str, key: &str, end: &str) -> Result<Vec<Record>> {
    let body = json!({"key": STANDARD.encode(key), "range_end": STANDARD.encode(end)});
    let response = call(address, "/v3/kv/range", &body)?;
    let record = |pair: &Value| {
        let text = |field: &str| pair[field].as_str().unwrap_or_default();
        Ok(Record {
            key: String::from_utf8_lossy(&STANDARD.decode(text("key"))?).into_owned(),
            revision: text("mod_revision").parse()?,
            value: Some(STANDARD.decode(text("value"))?),
        })
    };
    response["kvs"].as_array().into_iter().flatten().map(record).collect()
}

/// Succeeds if the server answers a linearizable read that needs no stored value.
pub(crate) fn ping(address: &str) -> Result<()> {
    range(address, "absent", "").map(drop)
}

/// Reads all keys: at once, or one by one if a value is damaged.
pub(crate) fn read_all(address: &str) -> Result<Reading> {
    let is_damage = |error: &anyhow::Error| error.to_string().contains("damaged");
    match range(address, "\0", "\0") {
        Ok(records) => return Ok(Reading { records, refused: Vec::new() }),
        Err(error) if is_damage(&error) => ping(address)?,
        Err(error) => return Err(error),
    }
    let keys: BTreeSet<&str> = WRITES.iter().map(|record| record.key.as_str()).collect();
    // A read may wait for a repair, so all of them run at once.
    let results = map_parallel(&keys, keys.len(), |&key| (key, range(address, key, "")));
    let mut reading = Reading::default();
    for (key, result) in BTreeMap::from_iter(results) {
        match result {
            Ok(records) => reading.records.extend(records),
            Err(error) if is_damage(&error) => reading.refused.push(key.to_owned()),
            Err(error) => return Err(error),
        }
    }
    Ok(reading)
}
