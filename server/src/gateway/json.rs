//! Converts messages to JSON, with the conventions of etcd's gateway. Fields have their names from
//! the `.proto` files, 64-bit numbers are strings, bytes are in base64, enums have names, and fields
//! that are zero, false or empty are omitted.

use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};

/// Encodes a response as JSON.
///
/// # Errors
/// Fails if the bytes are not a message of this type, which only a bug in this server can cause.
pub fn write(bytes: &[u8], descriptor: &MessageDescriptor) -> Result<String, String> {
    let message = DynamicMessage::decode(descriptor.clone(), bytes).map_err(|error| error.to_string())?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);

    let mut text = Vec::new();
    let mut writer = serde_json::Serializer::new(&mut text);
    message.serialize_with_options(&mut writer, &options).map_err(|error| error.to_string())?;
    String::from_utf8(text).map_err(|error| error.to_string())
}
