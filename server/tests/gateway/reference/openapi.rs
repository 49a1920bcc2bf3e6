//! Generates docs/reference/openapi.json: adds the RPCs and their messages to `base.json`. The schemas
//! describe the JSON that the gateway writes; it also reads other spellings.

use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Map, Value, json};

use super::sources::read;
use super::{comments, services};

type Schemas = Map<String, Value>;

pub fn document() -> Value {
    let mut document: Value =
        serde_json::from_str(&read("server/tests/gateway/reference/base.json")).unwrap();
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();

    let mut schemas = Schemas::new();
    for service in services::public() {
        let mut has_routes = false;
        for method in service.methods() {
            for (index, path) in services::paths(&method).iter().enumerate() {
                document["paths"][path]["post"] = operation(&method, index, &mut schemas);
                has_routes = true;
            }
        }

        if has_routes {
            let tag = described(json!({ "name": service.full_name() }), &comments::text(service.full_name()));
            document["tags"].as_array_mut().unwrap().push(tag);
        }
    }

    document["components"]["schemas"].as_object_mut().unwrap().extend(schemas);
    document
}

/// Returns the operation for a method's path. `alias` is 0 for the main path.
fn operation(method: &MethodDescriptor, alias: usize, schemas: &mut Schemas) -> Value {
    let service = method.parent_service();
    let suffix = if alias == 0 { String::new() } else { format!("_{}", alias + 1) };
    let mut parameters = vec![reference("parameters", "Prefer")];
    if service.full_name() == "etcdserverpb.KV" && ["Put", "DeleteRange", "Txn"].contains(&method.name()) {
        parameters.push(reference("parameters", "Guard"));
    }

    let request =
        json!({ "content": { "application/json": { "schema": message(&method.input(), schemas) } } });
    let request_note = "One or more of these objects, one after the other.";
    let error = if method.is_server_streaming() { "StreamError" } else { "Error" };
    let mut operation = json!({
        "operationId": format!("{}_{}{suffix}", service.name(), method.name()),
        "summary": format!("{}.{}", service.name(), method.name()),
        "tags": [service.full_name()],
        "parameters": parameters,
        "requestBody": described(request, if method.is_client_streaming() { request_note } else { "" }),
        "responses": { "200": response(method, schemas), "default": reference("responses", error) },
    });

    if method.full_name() == "etcdserverpb.Auth.Authenticate" {
        operation["security"] = json!([]);
    }
    described(operation, &comments::text(method.full_name()))
}

fn response(method: &MethodDescriptor, schemas: &mut Schemas) -> Value {
    let mut schema = message(&method.output(), schemas);
    let mut description = "Success.";
    if method.is_server_streaming() {
        description = "A stream with one such object per line. A line with `error` is the last one.";
        let properties = json!({ "result": schema, "error": reference("schemas", "StreamStatus") });
        schema = json!({ "type": "object", "properties": properties });
    }

    json!({
        "description": description,
        "headers": { "Tenure-Unknown-Fields": reference("headers", "UnknownFields") },
        "content": { "application/json": { "schema": schema } },
    })
}

/// Adds the schemas of a message and of the types that it contains. Returns a reference to it.
fn message(descriptor: &MessageDescriptor, schemas: &mut Schemas) -> Value {
    let name = descriptor.full_name();
    if !schemas.contains_key(name) {
        // Reserve the name first, because a message may contain itself.
        schemas.insert(name.to_owned(), Value::Null);
        let properties: Schemas =
            descriptor.fields().map(|field| (field.name().to_owned(), property(&field, schemas))).collect();

        let mut description = comments::text(name);
        for oneof in descriptor.oneofs().filter(|oneof| oneof.fields().len() > 1) {
            let fields: Vec<String> = oneof.fields().map(|field| format!("`{}`", field.name())).collect();
            description += &format!("\n\nAt most one of {} is set.", fields.join(", "));
        }
        schemas[name] = described(json!({ "type": "object", "properties": properties }), &description);
    }
    reference("schemas", name)
}

fn property(field: &FieldDescriptor, schemas: &mut Schemas) -> Value {
    let schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = value(&entry.map_entry_value_field().kind(), schemas);
            json!({ "type": "object", "additionalProperties": values })
        }
        kind if field.is_list() => json!({ "type": "array", "items": value(&kind, schemas) }),
        kind => value(&kind, schemas),
    };
    described(schema, &comments::text(field.full_name()))
}

fn value(kind: &Kind, schemas: &mut Schemas) -> Value {
    match kind {
        Kind::Message(descriptor) => message(descriptor, schemas),
        Kind::Enum(descriptor) => enumeration(descriptor, schemas),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "format": "byte" }),
        Kind::Int32 => json!({ "type": "integer", "format": "int32" }),
        Kind::Uint32 => json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX }),
        Kind::Int64 => json!({ "type": "string", "format": "int64" }),
        Kind::Uint64 => json!({ "type": "string", "format": "uint64" }),
        other => panic!("add the JSON mapping of {other:?} here"),
    }
}

fn enumeration(descriptor: &EnumDescriptor, schemas: &mut Schemas) -> Value {
    let name = descriptor.full_name();
    let values: Vec<String> = descriptor.values().map(|value| value.name().to_owned()).collect();

    let mut description = comments::text(name) + "\n";
    for value in &values {
        let comment = comments::text(&format!("{name}.{value}"));
        if !comment.is_empty() {
            description += &format!("\n- `{value}`: {comment}");
        }
    }

    let schema = json!({ "type": "string", "enum": values, "default": descriptor.default_value().name() });
    schemas.insert(name.to_owned(), described(schema, &description));
    reference("schemas", name)
}

fn reference(section: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{section}/{name}") })
}

/// Adds a description, unless it is empty.
fn described(mut object: Value, description: &str) -> Value {
    if description.trim().is_empty() {
        return object;
    }

    // OpenAPI 3.0 ignores the siblings of `$ref`.
    if object.get("$ref").is_some() {
        object = json!({ "allOf": [object] });
    }
    object["description"] = description.trim().into();
    object
}
