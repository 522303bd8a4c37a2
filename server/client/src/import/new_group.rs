//! Imports a snapshot as a new group. The group starts on the node at the first endpoint, and gets its name. The nodes at the
//! other endpoints then join the group.

use multiraft_proto::admin::{ImportOptions, ImportResponse};
use multiraft_proto::node::member_config::Role;
use tonic::Code;

use super::follow::{Leases, Target};
use super::{Importer, refused};
use crate::cluster::Directory;
use crate::groups::{add, name_group, new_id};
use crate::{Client, Error, GroupRef, Options, Warning};

/// The user name and password, if the source etcd requires authentication.
type User = Option<(String, String)>;

/// A group that is to be imported.
pub struct NewGroup {
    /// The connection to the first endpoint.
    pub client: Client,
    group: GroupRef,
    options: Options,
}

impl NewGroup {
    pub async fn connect(group: GroupRef, options: Options) -> Result<Self, Error> {
        let first = options.first_endpoint()?;
        // `for_work` selects the longer timeout for slow calls.
        let client = Client::connect(first, &options).await?.for_work();
        Ok(Self {
            client,
            group,
            options,
        })
    }

    /// Runs the whole import:
    ///
    /// 1. `upload` sends the snapshot to the first node, as the group with the given id.
    /// 2. The group gets its name, and `on_started` is called.
    /// 3. The other nodes join, even if `on_started` has failed. `on_joined` is called with the id of each.
    ///
    /// `follow` is set with `--follow`, which keeps copying changes from a running etcd. It has the etcd user, and a function that
    /// replays those changes concurrently with step 3. The function gets the new group (`Target`), the task that renews the imported
    /// leases (`Leases`), and the snapshot's revision.
    pub async fn run<E: From<Error>, F: Future<Output = Result<ImportResponse, E>>>(
        &self,
        upload: impl FnOnce(Importer, u32, ImportOptions) -> F,
        on_started: impl FnOnce(&ImportResponse) -> Result<(), E>,
        on_joined: impl FnMut(u32),
        follow: Option<(User, impl AsyncFnOnce(Target, Leases, i64) -> Result<(), E>)>,
    ) -> Result<(), E> {
        let group_id = new_id(&self.client, &self.group, &self.options).await?;
        let mut options = ImportOptions::default();
        if let GroupRef::Name(name) = &self.group {
            options.name.clone_from(name);
        }
        let response = upload(Importer::at(self.client.clone()).await?, group_id, options).await?;
        let revision = response.backup.as_ref().map_or(0, |backup| backup.revision);
        let replay = follow.map(|(user, replay_changes)| {
            let (group, options) = (group_id.into(), self.options.clone());
            let target = Target {
                group,
                options,
                user,
            };
            // Start renewing the imported leases at once, because they would otherwise begin to expire.
            let leases = Leases::keep(target.clone());
            replay_changes(target, leases, revision)
        });
        // `name_group` takes the old name, which is empty here, and then the new one.
        if let GroupRef::Name(name) = &self.group
            && let Err(error) = name_group(&self.client, group_id, "", name).await
        {
            self.options.warn(Warning::Import(format!(
                "group {group_id} has the state, perhaps without its name: `multiraft group rename {group_id} {name}` gives \
                 it the name, another import would make a second group"
            )));
            return Err(error.into());
        }
        let on_started_result = on_started(&response);
        self.join_others(group_id, on_joined, replay)
            .await
            .and(on_started_result)
    }

    /// Makes the nodes at the other endpoints join. `replay` copies the etcd's changes under `--follow`. The joins run
    /// concurrently with that replay, and are cancelled when the replay ends.
    async fn join_others<E: From<Error>>(
        &self,
        group_id: u32,
        mut on_joined: impl FnMut(u32),
        replay: Option<impl Future<Output = Result<(), E>>>,
    ) -> Result<(), E> {
        let others = &self.options.endpoints[1..];
        let mut unjoined = others.to_vec();
        let has_replay = replay.is_some();
        let joining = async {
            for endpoint in others {
                match self.join(group_id, endpoint).await {
                    Ok(node_id) => {
                        unjoined.retain(|other| other != endpoint);
                        on_joined(node_id);
                    }
                    Err(error) => self.options.warn(Warning::Failed(error)),
                }
            }
            // This future must not end, because that would cancel the replay in the `select!` below.
            if has_replay {
                std::future::pending::<()>().await;
            }
        };
        match replay {
            None => joining.await,
            // The replay cannot wait for the joins, because the source etcd may compact its history meanwhile.
            Some(replay) => tokio::select! {
                outcome = replay => outcome?,
                () = joining => {}
            },
        }
        // Wait until the cluster's directory (its metadata group) has recorded the group, so that the next command finds the
        // group through any node.
        if let Ok(Some(directory)) = Directory::find("import", &self.options).await {
            directory.wait_until_listed(&self.group).await;
        }
        Ok(self.check_members(&unjoined)?)
    }

    /// Adds the node at `endpoint` to the group, and returns its id. Waits for as long as the node needs to catch up.
    async fn join(&self, group_id: u32, endpoint: &str) -> Result<u32, Error> {
        let (client, options) = (&self.client, &self.options);
        loop {
            match add(client, group_id, endpoint, None, Role::Member, options).await {
                // The node is still catching up, and expects the call to be repeated.
                Err(error) if error.code() == Some(Code::DeadlineExceeded) => {}
                joined => return Ok(joined?.node_id),
            }
        }
    }

    /// Fails if some endpoints have not joined. Warns if the group has only one node.
    fn check_members(&self, unjoined: &[String]) -> Result<(), Error> {
        let (group, first) = (&self.group, self.client.endpoint());
        let add = format!("`multiraft group add {group} --new HOST:PORT --endpoint {first}`");
        if !unjoined.is_empty() {
            let unjoined = unjoined.join(", ");
            let text = format!("group {group} runs, but not at {unjoined} yet: {add} adds a node");
            return Err(refused(text));
        }
        if self.options.endpoints.len() == 1 {
            self.options.warn(Warning::Import(format!(
                "group {group} is on one node alone, and lost with it: {add} adds another one"
            )));
        }
        Ok(())
    }
}
