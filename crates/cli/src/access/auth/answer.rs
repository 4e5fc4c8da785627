//! Formats user and role responses like etcdctl.

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_client::{
    prefix_end,
    proto::{
        authpb::{Permission, permission::Type},
        etcdserverpb::ResponseHeader,
    },
};

use crate::{
    common::json::{Json, header, list, object, plain},
    output::{Output, WriteOut, json_line, print},
};

/// Prints `text`, or the header and `fields` as JSON.
pub(crate) fn show(
    text: &[u8],
    of: Option<ResponseHeader>,
    fields: impl IntoIterator<Item = (&'static str, Json)>,
    output: Output,
) -> Result<()> {
    match output.write_out {
        WriteOut::Simple => print(text),
        WriteOut::Json => {
            let fields = [("header", header(of))].into_iter().chain(fields);
            print(&json_line(&object(fields))?)
        }
    }
}

/// Prints a confirmation line, or only the header as JSON.
pub(crate) fn show_done(line: &str, of: Option<ResponseHeader>, output: Output) -> Result<()> {
    show(format!("{line}\n").as_bytes(), of, [], output)
}

/// Formats one name per line.
pub(crate) fn lines(names: &[String]) -> Vec<u8> {
    names.iter().flat_map(|name| [name.as_bytes(), b"\n"].concat()).collect()
}

/// Formats a role's read and write permissions.
pub(crate) fn role_text(role: &str, permissions: &[Permission]) -> Vec<u8> {
    let mut text = format!("Role {role}\n").into_bytes();
    for (title, kind) in [("KV Read:\n", Type::Read), ("KV Write:\n", Type::Write)] {
        text.extend_from_slice(title.as_bytes());
        let is_match =
            |permission: &&Permission| [kind, Type::Readwrite].contains(&permission.perm_type());
        for Permission { key, range_end, .. } in permissions.iter().filter(is_match) {
            text.push(b'\t');
            text.extend(span_text(key, range_end));
            if !key.is_empty() && !range_end.is_empty() && prefix_end(key) == *range_end {
                text.extend([b" (prefix ", &key[..], b")"].concat());
            }
            text.push(b'\n');
        }
    }
    text
}

pub(crate) fn permissions_json(permissions: &[Permission]) -> Json {
    list(permissions, |permission| {
        object([
            ("permType", plain(permission.perm_type)),
            ("key", plain(STANDARD.encode(&permission.key))),
            ("range_end", plain(STANDARD.encode(&permission.range_end))),
        ])
    })
}

/// `KEY`, `[KEY, END)` or `[KEY, <open ended>`.
pub(crate) fn span_text(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        b"" => key.to_vec(),
        b"\0" => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", range_end, b")"].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Permission, Type, permissions_json, role_text};

    #[test]
    fn permissions_match_etcdctl() {
        let permission = |kind: Type, key: &'static str, end: &'static str| Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: end.into(),
        };
        let permissions = [
            permission(Type::Read, "k", ""),
            permission(Type::Readwrite, "k", "z"),
            permission(Type::Write, "p", "q"),
            permission(Type::Read, "q", "\0"),
        ];
        let text = String::from_utf8(role_text("r", &permissions)).unwrap();
        let expected = "Role r\nKV Read:\n\tk\n\t[k, z)\n\t[q, <open ended>\n\
                        KV Write:\n\t[k, z)\n\t[p, q) (prefix p)\n";
        assert_eq!(text, expected);
        let json = serde_json::to_string(&permissions_json(&permissions[..2])).unwrap();
        let expected = r#"[{"key":"aw=="},{"permType":2,"key":"aw==","range_end":"eg=="}]"#;
        assert_eq!(json, expected);
    }
}
