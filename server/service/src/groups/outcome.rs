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

macro_rules! answers {
    ($($kind:ident: $answer:ty,)*) => {$(
        impl Answer for $answer {
            fn take(response: Response) -> Result<Self, Box<Response>> {
                match response {
                    Response::$kind(answer) => Ok(answer),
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
    Put: PutResponse,
    DeleteRange: DeleteRangeResponse,
    Txn: TxnResponse,
    Compact: CompactionResponse,
    LeaseGrant: LeaseGrantResponse,
    LeaseRevoke: LeaseRevokeResponse,
    LeaseRenew: LeaseKeepAliveResponse,
    Alarm: AlarmResponse,
}

/// Of changes of users and roles nothing is told but when they were.
macro_rules! auth_answers {
    ($($answer:ty,)*) => {$(
        impl Answer for $answer {
            fn take(response: Response) -> Result<Self, Box<Response>> {
                match response {
                    Response::Auth(header) => Ok(Self { header: Some(header) }),
                    other => Err(Box::new(other)),
                }
            }

            fn header(&mut self) -> &mut Option<ResponseHeader> {
                &mut self.header
            }
        }
    )*};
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
