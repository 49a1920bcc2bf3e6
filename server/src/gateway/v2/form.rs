//! Parses a request for `/v2/keys`. Of several errors, it reports the same one as etcd.

use std::collections::BTreeMap;

use bytes::Bytes;
use percent_encoding::{percent_decode, percent_decode_str};
use tenure_v2::{Action, Condition, Path, Write};
use tonic::codegen::http::Method;

use super::error::{
    EMPTY_PREV_VALUE, Error, INVALID_FIELD, INVALID_FORM, INVALID_INDEX, INVALID_TTL, Kind,
    REFRESH_WITH_VALUE, REFRESH_WITHOUT_TTL,
};

const FIELDS_MAX: usize = 256;
/// The longest TTL of a lease.
const TTL_MAX_S: u64 = tenure_state::TTL_MAX_S as u64;

pub enum Operation {
    Get { path: Path, recursive: bool },
    Wait { path: Path, recursive: bool, from: i64, stream: bool },
    Write { write: Write, omits_nodes: bool },
}

impl Operation {
    /// Parses the percent-encoded key, and the fields of body and query. Those of the body win.
    pub fn parse(method: &Method, key: &str, query: &str, body: &[u8]) -> Result<Operation, Error> {
        let form = Form::parse([body, query.as_bytes()])?;
        let key = percent_decode_str(key)
            .decode_utf8()
            .map_err(|_| INVALID_FIELD.because("the key is not UTF-8"))?;
        let path = Path::parse(&format!("/{key}")).map_err(|text| INVALID_FIELD.because(text))?;

        let prev_index = form.number("prevIndex", INVALID_INDEX)?.filter(|index| *index != 0);
        let wait_index = form.number("waitIndex", INVALID_INDEX)?.unwrap_or(0);
        let recursive = form.flag("recursive")?;
        // Every read is sorted and linearizable, so `sorted` and `quorum` are only validated.
        form.flag("sorted")?;
        let wait = form.flag("wait")?;
        let dir = form.flag("dir")?;
        form.flag("quorum")?;
        let stream = form.flag("stream")?;
        if wait && method != Method::GET {
            return Err(INVALID_FIELD.because(r#""wait" can only be used with GET requests"#));
        }

        let condition = Condition { value: form.get("prevValue").cloned(), index: prev_index };
        if condition.value.as_ref().is_some_and(Bytes::is_empty) {
            return Err(EMPTY_PREV_VALUE.because(r#""prevValue" cannot be empty"#));
        }
        let no_value = form.flag("noValueOnSuccess")?;
        let ttl_s = form.ttl_s()?;
        let prev_exist = form.boolean("prevExist")?;

        let value = form.get("value").cloned().unwrap_or_default();
        let refresh = form.boolean("refresh")?.unwrap_or(false);
        if refresh && !value.is_empty() {
            return Err(REFRESH_WITH_VALUE.because("A value was provided on a refresh"));
        }
        if refresh && ttl_s.is_none() {
            return Err(REFRESH_WITHOUT_TTL.because("No TTL value set"));
        }

        let compares = condition != Condition::default();
        let action = match *method {
            Method::POST => Action::Create,
            Method::PUT if prev_exist == Some(false) => Action::Create,
            Method::PUT if compares => Action::CompareAndSwap,
            Method::PUT if prev_exist == Some(true) => Action::Update,
            Method::PUT => Action::Set,
            Method::DELETE if compares => Action::CompareAndDelete,
            Method::DELETE => Action::Delete,
            _ if wait => {
                let from = wait_index.try_into().unwrap_or(i64::MAX);
                return Ok(Operation::Wait { path, recursive, from, stream });
            }
            _ => return Ok(Operation::Get { path, recursive }),
        };

        let in_order = method == Method::POST;
        let write = Write { action, path, in_order, value, dir, recursive, ttl_s, refresh, condition };
        Ok(Operation::Write { write, omits_nodes: no_value && method != Method::DELETE })
    }

    pub fn path(&self) -> &Path {
        match self {
            Operation::Get { path, .. } | Operation::Wait { path, .. } => path,
            Operation::Write { write, .. } => &write.path,
        }
    }
}

/// The first value of each field.
struct Form(BTreeMap<Bytes, Bytes>);

impl Form {
    fn parse(sources: [&[u8]; 2]) -> Result<Form, Error> {
        let mut fields = BTreeMap::new();
        for (number, pair) in sources.iter().flat_map(|text| text.split(|byte| *byte == b'&')).enumerate() {
            if number > FIELDS_MAX {
                return Err(
                    INVALID_FORM.because(format!("a request can have at most {FIELDS_MAX} parameters"))
                );
            }

            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let name = unescape(parts.next().unwrap_or_default())?;
            fields.entry(name).or_insert(unescape(parts.next().unwrap_or_default())?);
        }
        Ok(Form(fields))
    }

    fn get(&self, name: &str) -> Option<&Bytes> {
        self.0.get(name.as_bytes())
    }

    fn number(&self, name: &str, kind: Kind) -> Result<Option<u64>, Error> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = str::from_utf8(value)
            .ok()
            .filter(|text| !text.starts_with('+'))
            .and_then(|text| text.parse().ok());
        number.map(Some).ok_or_else(|| kind.because(format!("invalid value for {name:?}")))
    }

    /// Returns the TTL. An empty one means none.
    fn ttl_s(&self) -> Result<Option<i64>, Error> {
        if self.get("ttl").is_some_and(Bytes::is_empty) {
            return Ok(None);
        }

        match self.number("ttl", INVALID_TTL)? {
            Some(ttl_s) if ttl_s > TTL_MAX_S => {
                Err(INVALID_FIELD
                    .because(format!("the TTL must be at most {TTL_MAX_S} seconds, got {ttl_s}")))
            }
            ttl_s => Ok(ttl_s.map(u64::cast_signed)),
        }
    }

    fn boolean(&self, name: &str) -> Result<Option<bool>, Error> {
        match self.get(name).map(|value| &value[..]) {
            None => Ok(None),
            Some(b"1" | b"t" | b"T" | b"true" | b"True" | b"TRUE") => Ok(Some(true)),
            Some(b"0" | b"f" | b"F" | b"false" | b"False" | b"FALSE") => Ok(Some(false)),
            Some(_) => Err(INVALID_FIELD.because(format!("invalid value for {name}"))),
        }
    }

    /// Returns a boolean that is false by default. etcd quotes the names of these in its errors.
    fn flag(&self, name: &str) -> Result<bool, Error> {
        let value =
            self.boolean(name).map_err(|_| INVALID_FIELD.because(format!("invalid value for {name:?}")))?;
        Ok(value.unwrap_or(false))
    }
}

/// Decodes a name or value. Unlike a browser, refuses what the client has forgotten to escape.
fn unescape(text: &[u8]) -> Result<Bytes, Error> {
    if text.contains(&b';') {
        return Err(INVALID_FORM.because("invalid semicolon separator in query"));
    }
    for rest in text.split(|byte| *byte == b'%').skip(1) {
        let digits = &rest[..rest.len().min(2)];
        if digits.len() < 2 || !digits.iter().all(u8::is_ascii_hexdigit) {
            return Err(INVALID_FORM.because(format!("invalid URL escape \"%{}\"", digits.escape_ascii())));
        }
    }

    let spaced: Vec<u8> = text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    Ok(percent_decode(&spaced).collect())
}
