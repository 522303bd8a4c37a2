//! Translates between the JSON of etcd's gateway and protobuf, using the messages' descriptors. `net/gateway.rs` calls it.
//!
//! | Direction | Form |
//! |---|---|
//! | [`Requests`] | proto3 JSON with field names in camelCase or as in the `.proto` files. Unknown fields are ignored. |
//! | [`ResponseWriter`] | proto3 JSON with the names of the `.proto` files. Default values are left out. |

mod request;
mod response;
#[cfg(test)]
mod tests;

pub use request::Requests;
pub use response::ResponseWriter;
