//! `etcdserverpb.Auth`: users, roles and permissions.
//!
//! Each group's state machine holds these *access rules* ([`multiraft_kv::auth`]). This service hashes each password before it
//! proposes the change that contains the password.
//!
//! The service reaches groups through the [`Gate`], which routes each request to its group and enforces the limits:
//! - `barrier` waits until the replica is up to date for a read, and `ask` then queries the local state machine.
//! - `enter` and `for_call` return a `call_gate`, a copy of the gate for one call. Its barriers and proposals fail if the client chose
//!   the group by a name that the group has since lost.
//! - `sign_for` fills in the cluster id and the member id of a response header. It is unrelated to the signing of tokens.
//! - `mode().member()` is set if the node replaces an etcd member, and so serves only one group.

use multiraft_engine::types::GroupId;
use multiraft_kv::auth::{Auth as Rules, AuthRefusal, Caller, Need, TOKEN_LIFE, password};
use multiraft_kv::{Credentials, KvError, KvMachine, Refusal, command};
use multiraft_proto::etcdserverpb::auth_server::Auth;
use multiraft_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use multiraft_proto::kv_command::auth_change::Change;
use multiraft_proto::kv_command::{AuthChange, AuthEnabling};
use tonic::{Request, Response, Status};

use super::LINEARIZABLE;
use crate::admission::Lane;
use crate::api::Reply;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;
use crate::groups::outcome::Answer;
use crate::groups::status::refused;

/// etcd's `Auth` service.
#[derive(Debug)]
pub struct AuthService<B> {
    gate: Gate<B>,
}

impl<B: Backend> AuthService<B> {
    /// Creates the service, which reaches groups through `gate`.
    pub fn new(gate: Gate<B>) -> Self {
        Self { gate }
    }

    /// Runs `work`, which hashes one password, on a blocking thread. Hashing is expensive, so the number of concurrent hashes is
    /// limited for each group and for the node. The work keeps both permits until it ends, even if the client disconnects.
    async fn run_hashing<T: Send + 'static>(
        &self,
        group: GroupId,
        work: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let hash_permits = &self.gate.admission.password_hashes;
        let group_permit = hash_permits.group.take(group).await;
        // Each group (tenant) has a separate rate limit for each kind of work (lane). The rate limit is awaited before the node's
        // permit, so that a throttled group holds none of the permits that all groups share.
        self.gate.tenant(group).bucket.wait(Lane::Passwords).await;
        let node_permit = hash_permits.node.take(()).await;
        // `ask_in` runs the closure on a blocking thread, and charges its time to the group's rate limit for passwords.
        let hashing =
            self.gate
                .ask_in(group_permit, Some(Lane::Passwords), group, move |machine| {
                    let _node_permit = node_permit;
                    work(machine)
                });
        hashing.await
    }

    /// Hashes a new password. The caller must be the user `root` of a group on this node, so that other clients cannot occupy the
    /// queue for hashing.
    async fn hash_new_password<T: Sync>(
        &self,
        request: &Request<T>,
        password: String,
    ) -> Result<String, Status> {
        // `sender` returns the group that the request selects, and the caller's credentials.
        let (group, credentials) = self.gate.sender(request)?;
        // The permission check must see the latest rules.
        self.gate.barrier(group, LINEARIZABLE).await?;
        self.gate.check(group, &credentials, Need::Root).await?;
        // Only a node that replaces an etcd member has a setting for bcrypt's work factor. Zero selects the default.
        let bcrypt_cost = self
            .gate
            .mode()
            .member()
            .map_or(0, |member| member.password_cost);
        let hash =
            move |_: &KvMachine| Ok(password::hash(&password, bcrypt_cost).map_err(Refusal::Auth)?);
        self.run_hashing(group, hash).await
    }

    /// Proposes a change of the access rules to the request's group. `to_change` builds the change from the request's message,
    /// and `A` is the response message.
    async fn propose_change<T, A: Answer>(
        &self,
        request: Request<T>,
        to_change: impl FnOnce(T) -> Change,
    ) -> Reply<A> {
        let (call_gate, group, credentials) = self.gate.enter(&request)?;
        let change = Some(to_change(request.into_inner()));
        let request = command::Request::Auth(AuthChange { change });
        Ok(Response::new(
            call_gate.propose(group, &credentials, request).await?,
        ))
    }

    /// Runs a linearizable query on the access rules. Returns the group, the response header and the query's result.
    async fn query_rules<T: Send + 'static, A: Send + 'static>(
        &self,
        request: Request<T>,
        query: impl FnOnce(&Rules, &Caller, T) -> Result<A, AuthRefusal> + Send + 'static,
    ) -> Result<(GroupId, Option<ResponseHeader>, A), Status> {
        let (call_gate, group, credentials) = self.gate.enter(&request)?;
        let request = request.into_inner();
        let read_index = call_gate.barrier(group, LINEARIZABLE).await?;
        let result = self.gate.ask(group, move |machine| {
            machine.query_auth(group, read_index, &credentials, |rules, caller| {
                query(rules, caller, request)
            })
        });
        let (header, value) = result.await?;
        let mut header = Some(header);
        self.gate.sign_for(group, &mut header);
        Ok((group, header, value))
    }
}

#[tonic::async_trait]
impl<B: Backend> Auth for AuthService<B> {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Reply<AuthEnableResponse> {
        // The members sign and verify tokens with this key. It is chosen before the proposal, so that all replicas get the same one.
        let token_key = rand::random::<[u8; 32]>().to_vec();
        let enabling = AuthEnabling {
            token_key,
            replaces_blank_key: false, // true would only replace a restored group's key, without enabling authentication
        };
        self.propose_change(request, |_| Change::Enable(enabling))
            .await
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Reply<AuthDisableResponse> {
        self.propose_change(request, Change::Disable).await
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Reply<AuthStatusResponse> {
        let status = self.query_rules(request, |rules, caller, _| rules.status(caller));
        let (_, header, (enabled, auth_revision)) = status.await?;
        Ok(Response::new(AuthStatusResponse {
            header,
            enabled,
            auth_revision,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Reply<AuthenticateResponse> {
        let group = self.gate.group(&request)?;
        let read_index = self
            .gate
            .for_call(&request)?
            .barrier(group, LINEARIZABLE)
            .await?;
        let AuthenticateRequest { name, password } = request.into_inner();
        if !self.gate.mode().takes_passwords() {
            // This node does not accept passwords. The error depends on whether the group has authentication enabled.
            // A client that gets `NotEnabled` continues without a token.
            let query = self.gate.ask(group, move |machine| {
                machine.query_auth(group, read_index, &Credentials::None, |rules, _| {
                    Ok(rules.is_enabled())
                })
            });
            let (_, is_enabled) = query.await?;
            let refusal = if is_enabled {
                AuthRefusal::AuthFailed
            } else {
                AuthRefusal::NotEnabled
            };
            return Err(refused(Refusal::Auth(refusal)));
        }
        // A group that was restored from an etcd snapshot has a blank key for signing tokens. That key is replaced with a random
        // key before the first token is issued.
        if self.gate.mode().member().is_some() {
            self.gate.replace_blank_key(read_index).await?;
        }
        let token_ttl = self
            .gate
            .mode()
            .member()
            .and_then(|member| member.token_life)
            .unwrap_or(TOKEN_LIFE);
        let authenticating = self.run_hashing(group, move |machine| {
            machine.authenticate(token_ttl, group, read_index, &name, &password)
        });
        let (header, token) = authenticating.await?;
        let mut header = Some(header);
        self.gate.sign_for(group, &mut header);
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        mut request: Request<AuthUserAddRequest>,
    ) -> Reply<AuthUserAddResponse> {
        let user = request.get_mut();
        let password = std::mem::take(&mut user.password);
        if !user.options.is_some_and(|options| options.no_password) {
            request.get_mut().hashed_password = self.hash_new_password(&request, password).await?;
        }
        self.propose_change(request, Change::UserAdd).await
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Reply<AuthUserGetResponse> {
        let roles = self.query_rules(request, |rules, caller, request| {
            rules.user_roles(caller, &request.name)
        });
        let (group, header, roles) = roles.await?;
        // `answers()` is the memory budget for unread responses. It applies to each response whose size has no fixed limit.
        self.gate
            .answers()
            .reply(group, AuthUserGetResponse { header, roles })
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Reply<AuthUserListResponse> {
        let users = self.query_rules(request, |rules, caller, _| rules.users(caller));
        let (group, header, users) = users.await?;
        self.gate
            .answers()
            .reply(group, AuthUserListResponse { header, users })
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Reply<AuthUserDeleteResponse> {
        self.propose_change(request, Change::UserDelete).await
    }

    async fn user_change_password(
        &self,
        mut request: Request<AuthUserChangePasswordRequest>,
    ) -> Reply<AuthUserChangePasswordResponse> {
        let user = request.get_mut();
        let password = std::mem::take(&mut user.password);
        if password.is_empty() {
            // As in etcd, the client may send a hash instead of a password. `check` validates the hash's encoding, length and cost.
            let checked = password::check(&user.hashed_password);
            checked.map_err(|refusal| refused(Refusal::Auth(refusal)))?;
        } else {
            request.get_mut().hashed_password = self.hash_new_password(&request, password).await?;
        }
        self.propose_change(request, Change::UserChangePassword)
            .await
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Reply<AuthUserGrantRoleResponse> {
        self.propose_change(request, Change::UserGrantRole).await
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Reply<AuthUserRevokeRoleResponse> {
        self.propose_change(request, Change::UserRevokeRole).await
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Reply<AuthRoleAddResponse> {
        self.propose_change(request, Change::RoleAdd).await
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Reply<AuthRoleGetResponse> {
        let perm = self.query_rules(request, |rules, caller, request| {
            rules.permissions(caller, &request.role)
        });
        let (group, header, perm) = perm.await?;
        self.gate
            .answers()
            .reply(group, AuthRoleGetResponse { header, perm })
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Reply<AuthRoleListResponse> {
        let roles = self.query_rules(request, |rules, caller, _| rules.roles(caller));
        let (group, header, roles) = roles.await?;
        self.gate
            .answers()
            .reply(group, AuthRoleListResponse { header, roles })
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Reply<AuthRoleDeleteResponse> {
        self.propose_change(request, Change::RoleDelete).await
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Reply<AuthRoleGrantPermissionResponse> {
        self.propose_change(request, Change::RoleGrantPermission)
            .await
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Reply<AuthRoleRevokePermissionResponse> {
        self.propose_change(request, Change::RoleRevokePermission)
            .await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::groups::testing::{GROUPS, GroupOfOne, is_in_debt};

    #[tokio::test]
    async fn hashing_is_charged_only_to_the_rate_limit_for_passwords() {
        let backend = GroupOfOne::new();
        // The lowest rate limit: one slow hash exhausts it.
        *backend.rate.lock().unwrap() = 1;
        let service = AuthService::new(Gate::new(backend));
        let hashed = service.run_hashing(GROUPS[0], |_| {
            std::thread::sleep(Duration::from_millis(5));
            Ok(())
        });
        hashed.await.unwrap();
        let tenant = service.gate.tenant(GROUPS[0]);
        // A lane is in debt once it has exceeded its rate limit.
        assert!(is_in_debt(&tenant, Lane::Passwords));
        assert!(!is_in_debt(&tenant, Lane::Background));
    }
}
