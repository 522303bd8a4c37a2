//! A client of the JSON gateway.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tonic::Code;

use crate::support::pages::http;
use crate::support::{Process, wait};

pub struct Client<'a> {
    node: &'a Process,
    headers: String,
}

impl<'a> Client<'a> {
    pub fn new(node: &'a Process, group: Option<&str>) -> Self {
        let headers = group.map_or_default(|group| format!("\r\nmultiraft-group: {group}"));
        Self { node, headers }
    }

    pub fn login(&self, name: &str, password: &str) -> Self {
        let response = self.call(
            "auth/authenticate",
            &json!({"name": name, "password": password}),
        );
        let token = response["token"].as_str().unwrap();
        let headers = format!("{}\r\nauthorization: {token}", self.headers);
        Self { headers, ..*self }
    }

    pub fn call(&self, path: &str, request: &Value) -> Value {
        self.expect(Code::Ok, path, request)
    }

    /// Repeats a call while the node is not ready for it. The response must then have this code.
    pub fn expect(&self, code: Code, path: &str, request: &Value) -> Value {
        let head = format!(
            "POST /v3/{path} HTTP/1.0\r\nHost: localhost{}",
            self.headers
        );
        wait::until_blocking(path, || {
            let text = http(self.node, &head, request.to_string().as_bytes());
            let response: Value =
                serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).expect(&text);
            let found = Code::from_i32(response["code"].as_i64().unwrap_or(0).try_into().unwrap());
            let expected = [code, Code::Unavailable, Code::DeadlineExceeded];
            assert!(expected.contains(&found), "{path}: {text}");
            wait::require(found == code, response)
        })
    }

    /// The keys below `folder/`. Revision 0 is the newest.
    pub fn list(&self, folder: &str, revision: i64) -> Value {
        let (key, end) = (encode(&format!("{folder}/")), encode(&format!("{folder}0")));
        self.call(
            "kv/range",
            &json!({"key": key, "range_end": end, "revision": revision}),
        )
    }
}

pub fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

pub fn decode(field: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(field.as_str().unwrap()).unwrap()
}
