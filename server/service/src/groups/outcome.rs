//! Which of the machine's answers belongs to which request.

use multiraft_kv::Response;
use multiraft_proto::etcdserverpb::{
    AlarmResponse, AuthDisableResponse, AuthEnableResponse, AuthRoleAddResponse,
    AuthRoleDeleteResponse, AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse,
    AuthUserAddResponse, AuthUserChangePasswordResponse, AuthUserDeleteResponse,
    AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse, CompactionResponse, DeleteRangeResponse,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseRevokeResponse, PutResponse, ResponseHeader,
    TxnResponse,
};

/// An answer of the machine that goes to the client, once it says who answers.
pub trait Answer: prost::Message + Sized {
    /// What the machine has answered, if it is of this kind.
    fn take(response: Response) -> Result<Self, Box<Response>>;

    /// Where it says who answers.
    fn header(&mut self) -> &mut Option<ResponseHeader>;
}

/// Implements [`Answer`] for each type, with the response that it comes from and its value.
macro_rules! answers {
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

answers! {
    PutResponse: Response::Put(answer) => answer,
    DeleteRangeResponse: Response::DeleteRange(answer) => answer,
    TxnResponse: Response::Txn(answer) => answer,
    CompactionResponse: Response::Compact(answer) => answer,
    LeaseGrantResponse: Response::LeaseGrant(answer) => answer,
    LeaseRevokeResponse: Response::LeaseRevoke(answer) => answer,
    LeaseKeepAliveResponse: Response::LeaseRenew(answer) => answer,
    AlarmResponse: Response::Alarm(answer) => answer,
}

/// Of changes of users and roles nothing is told but when they were.
macro_rules! auth_answers {
    ($($answer:ty,)*) => {
        answers! { $($answer: Response::Auth(header) => Self { header: Some(header) },)* }
    };
}

auth_answers! {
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
