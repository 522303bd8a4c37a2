//! Converts the state machine's [`Response`] to the response type of each request. The handlers of etcd's API use it after a
//! proposal has been applied.

use multiraft_kv::Response;
use multiraft_proto::etcdserverpb::{
    AlarmResponse, AuthDisableResponse, AuthEnableResponse, AuthRoleAddResponse,
    AuthRoleDeleteResponse, AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse,
    AuthUserAddResponse, AuthUserChangePasswordResponse, AuthUserDeleteResponse,
    AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse, CompactionResponse, DeleteRangeResponse,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseRevokeResponse, PutResponse, ResponseHeader,
    TxnResponse,
};

/// A response ("answer") that the state machine produces, and that goes to the client once its header is filled in.
pub trait Answer: prost::Message + Sized {
    /// Extracts the response if it has this type. Any other response is returned as the error.
    fn take(response: Response) -> Result<Self, Box<Response>>;

    /// Returns the response's header.
    fn header(&mut self) -> &mut Option<ResponseHeader>;
}

/// Implements [`Answer`] for each type, given the pattern of its [`Response`] and the value to extract.
macro_rules! responses {
    ($($answer:ty: $response:pat => $value:expr,)*) => {$(
        impl Answer for $answer {
            fn take(response: Response) -> Result<Self, Box<Response>> {
                match response {
                    $response => Ok($value),
                    other => Err(Box::new(other)),
                }
            }

            fn header(&mut self) -> &mut Option<ResponseHeader> {
                &mut self.header
            }
        }
    )*};
}

responses! {
    PutResponse: Response::Put(answer) => answer,
    DeleteRangeResponse: Response::DeleteRange(answer) => answer,
    TxnResponse: Response::Txn(answer) => answer,
    CompactionResponse: Response::Compact(answer) => answer,
    LeaseGrantResponse: Response::LeaseGrant(answer) => answer,
    LeaseRevokeResponse: Response::LeaseRevoke(answer) => answer,
    LeaseKeepAliveResponse: Response::LeaseRenew(answer) => answer,
    AlarmResponse: Response::Alarm(answer) => answer,
}

/// Implements [`Answer`] for the responses to changes of users and roles, which consist only of a header.
macro_rules! auth_responses {
    ($($answer:ty,)*) => {
        responses! { $($answer: Response::Auth(header) => Self { header: Some(header) },)* }
    };
}

auth_responses! {
    AuthEnableResponse,
    AuthDisableResponse,
    AuthUserAddResponse,
    AuthUserDeleteResponse,
    AuthUserChangePasswordResponse,
    AuthUserGrantRoleResponse,
    AuthUserRevokeRoleResponse,
    AuthRoleAddResponse,
    AuthRoleDeleteResponse,
    AuthRoleGrantPermissionResponse,
    AuthRoleRevokePermissionResponse,
}
