//! The description of a message type, prepared for fast lookups by field number.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

#[derive(Debug)]
pub struct Schema {
    /// The message type, followed by those that it contains.
    pub(super) shapes: Vec<Shape>,
}

#[derive(Debug)]
pub(super) struct Shape {
    pub descriptor: MessageDescriptor,
    /// The fields by number. `None` for a type that is left to prost-reflect.
    pub fields: Option<Vec<Option<Field>>>,
}

#[derive(Debug)]
pub(super) struct Field {
    /// The text before the first value: `"name":`, and `[` for a list.
    pub opening: String,
    pub is_list: bool,
    pub shows_default: bool,
    pub r#type: Type,
}

#[derive(Debug)]
pub(super) enum Type {
    Number(Kind),
    Bytes,
    String,
    /// An index in [`Schema::shapes`].
    Message(usize),
}

impl Schema {
    pub fn new(message: &MessageDescriptor) -> Schema {
        let mut schema = Schema { shapes: Vec::new() };
        schema.add(message);
        schema
    }

    pub(super) fn field(&self, shape: usize, number: usize) -> Option<&Field> {
        self.shapes[shape].fields.as_ref()?.get(number)?.as_ref()
    }

    /// Adds a message type and the types that it contains. Returns its index in `shapes`.
    fn add(&mut self, message: &MessageDescriptor) -> usize {
        if let Some(existing) = self.shapes.iter().position(|shape| shape.descriptor == *message) {
            return existing;
        }

        // Register the type before its fields, which may refer to it recursively.
        let index = self.shapes.len();
        self.shapes.push(Shape { descriptor: message.clone(), fields: None });
        self.shapes[index].fields = self.fields(message);
        index
    }

    /// Returns a message's fields by number, or `None` if it cannot be transcoded incrementally.
    fn fields(&mut self, message: &MessageDescriptor) -> Option<Vec<Option<Field>>> {
        // Protobuf's well-known types have special JSON mappings.
        if message.package_name() == "google.protobuf" {
            return None;
        }

        let mut fields = Vec::new();
        for field in message.fields() {
            if field.is_map() || field.is_packed() || splits_oneof(&field) {
                return None;
            }

            let r#type = match field.kind() {
                Kind::Message(inner) => Type::Message(self.add(&inner)),
                Kind::Bytes => Type::Bytes,
                Kind::String => Type::String,
                Kind::Bool | Kind::Enum(_) | Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 => {
                    Type::Number(field.kind())
                }
                _ => return None,
            };
            let is_list = field.is_list();
            let opening = format!("\"{}\":{}", field.name(), if is_list { "[" } else { "" });
            let shows_default = is_list || field.supports_presence();

            let number = field.number() as usize;
            fields.resize_with(fields.len().max(number + 1), || None);
            fields[number] = Some(Field { opening, is_list, shows_default, r#type });
        }
        Some(fields)
    }
}

/// Returns whether `field` is numbered between two members of a oneof that it does not belong to.
/// prost encodes a oneof at the position of its lowest field number, so such a message may be
/// encoded out of field order.
fn splits_oneof(field: &FieldDescriptor) -> bool {
    let containing = field.containing_oneof();
    field.parent_message().oneofs().filter(|oneof| Some(oneof) != containing.as_ref()).any(|oneof| {
        oneof.fields().any(|other| other.number() < field.number())
            && oneof.fields().any(|other| other.number() > field.number())
    })
}
