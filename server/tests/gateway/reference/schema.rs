//! Validates JSON against the schemas of the OpenAPI document, and makes examples from them. Knows
//! only the keywords that the document uses. Unlike OpenAPI, it rejects undeclared properties.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

/// Follows references, including those that `allOf` wraps.
pub fn resolve<'a>(document: &'a Value, object: &'a Value) -> &'a Value {
    match object["$ref"].as_str().or(object["allOf"][0]["$ref"].as_str()) {
        Some(target) => document.pointer(&target[1..]).unwrap_or_else(|| panic!("{target} is not defined")),
        None => object,
    }
}

/// Returns the first violation of the schema, with its path.
pub fn validate(document: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let schema = resolve(document, schema);
    if let Some(alternatives) = schema["oneOf"].as_array() {
        let matches = alternatives.iter().filter(|schema| validate(document, schema, value).is_ok()).count();
        return if matches == 1 { Ok(()) } else { Err(format!("{value} matches {matches} alternatives")) };
    }

    let is_valid = match (schema["type"].as_str().unwrap(), value) {
        ("object", Value::Object(fields)) => {
            for (name, field) in fields {
                let declared = schema["properties"].get(name).or(schema.get("additionalProperties"));
                let declared = declared.ok_or_else(|| format!("{name} is not declared"))?;
                validate(document, declared, field).map_err(|error| format!("{name}: {error}"))?;
            }
            let mut required = schema["required"].as_array().into_iter().flatten();
            required.all(|name| fields.contains_key(name.as_str().unwrap()))
        }
        ("array", Value::Array(items)) => {
            return items.iter().try_for_each(|item| validate(document, &schema["items"], item));
        }
        ("string", Value::String(text)) => match schema["format"].as_str() {
            Some("int64") => text.parse::<i64>().is_ok(),
            Some("uint64") => text.parse::<u64>().is_ok(),
            Some("byte") => STANDARD.decode(text).is_ok(),
            _ => schema["enum"].as_array().is_none_or(|values| values.contains(value)),
        },
        ("integer", Value::Number(number)) => number.is_i64(),
        ("boolean", Value::Bool(_)) => true,
        _ => false,
    };
    if is_valid { Ok(()) } else { Err(format!("{value} does not match {schema}")) }
}

/// Returns valid values that together use every property down to `depth` levels of objects. Each
/// sets one property per object, because properties may exclude each other.
pub fn examples(document: &Value, schema: &Value, depth: usize) -> Vec<Value> {
    let schema = resolve(document, schema);
    match schema["type"].as_str().unwrap() {
        "object" if depth == 0 => vec![json!({})],
        "object" => {
            let declared = schema["properties"].as_object().into_iter().flatten();
            let declared = declared.map(|(name, schema)| (name.as_str(), schema));
            let map_entry = schema.get("additionalProperties").map(|schema| ("key", schema));

            let mut objects = vec![json!({})];
            for (name, schema) in declared.chain(map_entry) {
                let values = examples(document, schema, depth - 1);
                objects.extend(values.into_iter().map(|value| json!({ name: value })));
            }
            objects
        }
        "array" => {
            examples(document, &schema["items"], depth).into_iter().map(|item| json!([item])).collect()
        }
        "boolean" => vec![json!(true)],
        "integer" => vec![json!(1)],
        // These digits are valid as text, as a 64-bit number and as base64.
        _ => schema["enum"].as_array().cloned().unwrap_or_else(|| vec![json!("1234")]),
    }
}

#[test]
fn validation_rejects_other_json_mappings() {
    let document = super::openapi::document();
    let schema = json!({ "$ref": "#/components/schemas/mvccpb.Event" });
    let check = |value: Value| validate(&document, &schema, &value);

    check(json!({ "type": "DELETE", "prev_kv": { "key": "YQ==", "version": "1" } })).unwrap();
    check(json!({ "type": 1 })).unwrap_err();
    check(json!({ "type": "REMOVE" })).unwrap_err();
    check(json!({ "prevKv": {} })).unwrap_err();
    check(json!({ "kv": { "version": 1 } })).unwrap_err();
    check(json!({ "kv": { "key": "a b" } })).unwrap_err();
}
