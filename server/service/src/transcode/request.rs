//! Converts the body of a request to etcd's JSON gateway, which is a sequence of JSON objects, into gRPC messages.
//!
//! The end of each object is found by a scan, which also refuses an object that would be expensive to parse.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor};
use tonic::Status;

use crate::methods::PREFIX_BYTES;

/// The maximum nesting depth of objects and lists. A nested transaction takes three levels.
const MAX_DEPTH: usize = 100;
/// The maximum number of objects, lists and commas in one request. The parser may allocate a hundred bytes for each.
const MAX_VALUES: usize = 64 << 10;

/// An incremental decoder for the JSON requests of one call.
#[derive(Debug)]
pub struct Requests {
    /// The type of the request messages.
    input: MessageDescriptor,
    /// The maximum size of one request's JSON.
    max_bytes: usize,
    buffer: BytesMut,
    scan: Scan,
}

/// How far the first object in the buffer was scanned.
#[derive(Debug, Default)]
struct Scan {
    /// The number of bytes that were scanned.
    bytes: usize,
    depth: usize,
    /// The number of objects, lists and commas so far.
    values: usize,
    is_in_string: bool,
    /// Whether the previous byte was a backslash that escapes the next one.
    is_escaped: bool,
}

impl Requests {
    /// Creates a decoder for messages of type `input`, whose protobuf encoding may have up to `message_bytes` bytes.
    pub fn new(input: MessageDescriptor, message_bytes: usize) -> Self {
        Self {
            input,
            max_bytes: message_bytes + message_bytes / 3, // base64 makes binary fields a third longer
            buffer: BytesMut::new(),
            scan: Scan::default(),
        }
    }

    /// Appends the next bytes of the body, and returns the number of buffered bytes.
    pub fn feed(&mut self, bytes: &[u8]) -> usize {
        self.buffer.extend_from_slice(bytes);
        self.buffer.len()
    }

    /// Returns the next message with its gRPC prefix, or `None` if it is not complete yet.
    pub fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.scan.bytes == 0 {
            let leading_whitespace = self.buffer.len() - self.buffer.trim_ascii_start().len();
            self.buffer.advance(leading_whitespace);
            if self.buffer.first().is_some_and(|first| *first != b'{') {
                return Err(invalid("it does not begin with {"));
            }
        }
        let is_complete = self.scan.advance(&self.buffer)?;
        if self.scan.bytes > self.max_bytes {
            return Err(Status::resource_exhausted(format!(
                "multiraft: the request has more than {} bytes of JSON",
                self.max_bytes
            )));
        }
        if !is_complete {
            return Ok(None);
        }
        let json = self.buffer.split_to(std::mem::take(&mut self.scan).bytes);
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new(); // an idle stream keeps no allocation
        }
        self.encode(&json).map(Some)
    }

    /// Checks that the body may end here. Fails if an incomplete object is buffered.
    pub fn end(&self) -> Result<(), Status> {
        if self.buffer.trim_ascii().is_empty() {
            Ok(())
        } else {
            Err(invalid("it ends before its last }"))
        }
    }

    fn encode(&self, json: &[u8]) -> Result<Bytes, Status> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut parser = serde_json::Deserializer::from_slice(json);
        let message =
            DynamicMessage::deserialize_with_options(self.input.clone(), &mut parser, &options);
        // Truncate the parser's error, which may quote a whole value.
        let message = message.map_err(|error| invalid(&format!("{:.200}", error.to_string())))?;
        let length = message.encoded_len();
        let mut out = BytesMut::with_capacity(PREFIX_BYTES + length);
        out.put_u8(0); // not compressed
        out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        message.encode(&mut out).expect("the buffer grows");
        Ok(out.freeze())
    }
}

impl Scan {
    /// Scans up to the end of the object or of the bytes. Returns whether the object has ended.
    fn advance(&mut self, json: &[u8]) -> Result<bool, Status> {
        for &byte in &json[self.bytes..] {
            self.bytes += 1;
            if self.is_in_string {
                // Only an unescaped quote ends the string.
                self.is_in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }
            match byte {
                b'"' => self.is_in_string = true,
                b'{' | b'[' => (self.depth, self.values) = (self.depth + 1, self.values + 1),
                b',' => self.values += 1,
                b'}' | b']' if self.depth == 1 => return Ok(true),
                b'}' | b']' => self.depth -= 1,
                // Other bytes do not affect the structure.
                _ => {}
            }
            if self.depth > MAX_DEPTH {
                return Err(invalid(&format!(
                    "it is nested more than {MAX_DEPTH} levels deep"
                )));
            }
            if self.values > MAX_VALUES {
                return Err(invalid(&format!("it has more than {MAX_VALUES} values")));
            }
        }
        Ok(false)
    }
}

fn invalid(cause: &str) -> Status {
    Status::invalid_argument(format!("multiraft: the request's JSON is invalid: {cause}"))
}
