//! Converts an encoded protobuf response into JSON, piece by piece, for etcd's JSON gateway.
//!
//! A decoded message would take many times its encoded size, and a range response may have a hundred MiB. The
//! fields are therefore written in wire order, without decoding the message. This requires the items of a repeated
//! field to be adjacent, as prost writes them.

use std::fmt::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

/// Writes one message as JSON.
#[derive(Debug)]
pub struct ResponseWriter {
    /// The stack of unfinished messages, with the innermost last.
    unfinished: Vec<Object>,
}

/// A message that is being written as a JSON object.
#[derive(Debug)]
struct Object {
    descriptor: MessageDescriptor,
    /// The encoded fields that are not written yet.
    rest: Bytes,
    /// The field that was written last, or `None` before the first field.
    last_field: Option<Field>,
}

/// A field of a message.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Field {
    number: u32,
    /// Whether the field is repeated. Its JSON list stays open until another field begins, or the message ends.
    is_list: bool,
}

impl ResponseWriter {
    /// Creates a writer for an encoded message without its gRPC prefix.
    pub fn new(descriptor: MessageDescriptor, message: Bytes) -> Self {
        Self {
            unfinished: vec![Object::new(descriptor, message)],
        }
    }

    /// Whether the whole message was written.
    pub fn is_done(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// Appends fields until `out` has at least `bytes` bytes, or the message ends.
    pub fn write(&mut self, out: &mut String, bytes: usize) -> Result<(), Status> {
        while out.len() < bytes
            && let Some(object) = self.unfinished.last_mut()
        {
            if object.rest.is_empty() {
                // The opening brace is written with the first field, so an object without fields needs both braces.
                out.push_str(match object.last_field {
                    None => "{}",
                    Some(Field { is_list: true, .. }) => "]}",
                    Some(_) => "}",
                });
                self.unfinished.pop();
            } else {
                let written = object.write_field(out);
                let written = written
                    .ok_or_else(|| Status::internal("multiraft: the response has no JSON form"))?;
                if let Written::UpToMessage(nested) = written {
                    self.unfinished.push(nested);
                }
            }
        }
        Ok(())
    }
}

/// How much of a field was written.
enum Written {
    /// Nothing remains to be written.
    Whole,
    /// The field's value is this nested message, which must be written next.
    UpToMessage(Object),
}

impl Object {
    fn new(descriptor: MessageDescriptor, rest: Bytes) -> Self {
        Self {
            descriptor,
            rest,
            last_field: None,
        }
    }

    /// Writes the next field. Returns `None` if the bytes are malformed.
    fn write_field(&mut self, out: &mut String) -> Option<Written> {
        let (number, wire) = decode_key(&mut self.rest).ok()?;
        let Some(field) = self.descriptor.get_field(number) else {
            // An unknown field is skipped, as in any protobuf decoder.
            skip_field(wire, number, &mut self.rest, DecodeContext::default()).ok()?;
            return Some(Written::Whole);
        };
        let current = Field {
            number,
            is_list: field.is_list(),
        };
        match self.last_field.replace(current) {
            // A further item of the same list.
            Some(last_field) if last_field.is_list && last_field == current => out.push(','),
            last_field => {
                let separator = match last_field {
                    None => "{",
                    Some(Field { is_list: true, .. }) => "],",
                    Some(_) => ",",
                };
                let opening = if field.is_list() { "[" } else { "" };
                write!(out, "{separator}\"{}\":{opening}", field.name()).ok()?;
            }
        }
        let kind = field.kind();
        if wire == WireType::Varint {
            write_number(out, &kind, decode_varint(&mut self.rest).ok()?)?;
            return Some(Written::Whole);
        }
        let length = usize::try_from(decode_varint(&mut self.rest).ok()?).ok()?;
        let is_complete = wire == WireType::LengthDelimited && length <= self.rest.len();
        let mut value = is_complete.then(|| self.rest.split_to(length))?;
        match kind {
            Kind::Message(descriptor) => {
                return Some(Written::UpToMessage(Self::new(descriptor, value)));
            }
            Kind::Bytes => {
                out.push('"');
                BASE64_STANDARD.encode_string(&value, out);
                out.push('"');
            }
            Kind::String => {
                out.push_str(&serde_json::to_string(str::from_utf8(&value).ok()?).ok()?);
            }
            // A packed list of numbers.
            packed => {
                while !value.is_empty() {
                    write_number(out, &packed, decode_varint(&mut value).ok()?)?;
                    out.push_str(if value.is_empty() { "" } else { "," });
                }
            }
        }
        Some(Written::Whole)
    }
}

/// Writes a varint value as JSON. Returns `None` for a kind of field that etcd's API does not have.
fn write_number(out: &mut String, kind: &Kind, number: u64) -> Option<()> {
    let as_i32 = || i32::try_from(number.cast_signed()).ok();
    match kind {
        Kind::Int64 => write!(out, "\"{}\"", number.cast_signed()),
        Kind::Uint64 => write!(out, "\"{number}\""),
        Kind::Int32 => write!(out, "{}", as_i32()?),
        Kind::Uint32 => write!(out, "{number}"),
        Kind::Bool => write!(out, "{}", number != 0),
        Kind::Enum(values) => match values.get_value(as_i32()?) {
            Some(value) => write!(out, "\"{}\"", value.name()),
            None => write!(out, "{}", as_i32()?),
        },
        _ => return None,
    }
    .ok()
}
