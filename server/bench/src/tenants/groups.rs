//! Provides a Raft group for each tenant (simulated Kubernetes control plane) of `multiraft bench tenants`. The groups either exist
//! already, or are temporary ("scratch") groups for one run.

use std::sync::Arc;

use multiraft_proto::cluster::{CreateGroupsRequest, DeleteGroupRequest};
use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::{Client, GroupRef, Options, groups};
use tokio::task::JoinSet;
use tonic::Code;

use super::{TenantsArgs, WHAT, progress};
use crate::Error;

/// Upper bound for the groups that one request creates.
const MAX_GROUPS_PER_REQUEST: usize = 500;
/// Upper bound for the concurrent deletions.
const MAX_CONCURRENT_DELETIONS: usize = 32;

/// Returns the ids of the tenants' groups, from `--first-group` on, after checking that each serves a read.
///
/// A missing group is an error if `--first-group` was given. Without that flag, the ids start at 1, and a missing group gives `None`.
pub(super) async fn existing(
    args: &TenantsArgs,
    options: &Options,
) -> Result<Option<Vec<u32>>, Error> {
    let client = Client::connect_any(options).await?;
    let first = args.first_group.unwrap_or(1);
    let groups = first..first + args.tenants;
    for group in groups.clone() {
        let get = RangeRequest {
            key: "/multiraft-bench/".into(),
            ..RangeRequest::default()
        };
        let get = client.group_request(&group.into(), get);
        // `answer` waits for the response, at most until the client's timeout.
        match client.answer(WHAT, client.kv().range(get)).await {
            Ok(_) => {}
            Err(error) if error.code() == Some(Code::NotFound) && args.first_group.is_none() => {
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Some(groups.collect()))
}

/// The temporary groups of one run.
///
/// A cluster may have a directory, the Raft group that records its nodes and groups. The directory then chooses each new group's nodes.
/// Without a directory, the groups run on the nodes at the endpoints and on their peers.
pub(super) struct Scratch {
    /// The prefix of the groups' names. It is random, so that no other group is used or deleted.
    pub prefix: String,
    /// The names of the groups whose creation was attempted.
    names: Vec<String>,
    /// The client of the cluster's directory, if the cluster has one.
    directory: Option<Directory>,
    options: Options,
}

impl Scratch {
    pub async fn connect(options: &Options) -> Result<Self, Error> {
        Ok(Self {
            prefix: format!("bench-{:08x}-", rand::random::<u32>()),
            names: Vec::new(),
            directory: Directory::find(WHAT, options).await?,
            options: options.clone(),
        })
    }

    /// Creates `count` groups, and returns their ids.
    pub async fn create(&mut self, count: u32) -> Result<Vec<u32>, Error> {
        let bar = progress("creating scratch groups", count.into());
        let names: Vec<_> = (1..=count)
            .map(|number| format!("{}{number}", self.prefix))
            .collect();
        let mut ids = Vec::new();
        if let Some(directory) = &self.directory {
            for names in names.chunks(MAX_GROUPS_PER_REQUEST) {
                self.names.extend_from_slice(names);
                let request = CreateGroupsRequest {
                    names: names.to_vec(),
                    ..CreateGroupsRequest::default()
                };
                let created = directory.create_groups(request).await?.groups;
                if created.len() != names.len() {
                    return Err(Error::refused(
                        WHAT,
                        "the directory has not created all groups",
                    ));
                }
                ids.extend(created.iter().map(|group| group.group_id));
                bar.inc(names.len() as u64);
            }
        } else {
            for name in names {
                self.names.push(name.clone());
                let name = GroupRef::Name(name);
                ids.push(
                    // The empty lists of members and nodes select the members automatically.
                    groups::create(&name, &[], &[], &self.options)
                        .await?
                        .group_id,
                );
                bar.inc(1);
            }
        }
        bar.finish_and_clear();
        Ok(ids)
    }

    /// Deletes the groups with their data.
    pub async fn delete(self) -> Result<(), Error> {
        let bar = progress("deleting scratch groups", self.names.len() as u64);
        let scratch = Arc::new(self);
        for names in scratch.names.chunks(MAX_CONCURRENT_DELETIONS) {
            let mut deletions = JoinSet::new();
            for name in names {
                deletions.spawn(Arc::clone(&scratch).delete_one(name.clone()));
            }
            for deleted in deletions.join_all().await {
                deleted?;
                bar.inc(1);
            }
        }
        bar.finish_and_clear();
        Ok(())
    }

    async fn delete_one(self: Arc<Self>, name: String) -> Result<(), Error> {
        let deleted = if let Some(directory) = &self.directory {
            let request = DeleteGroupRequest {
                group: name,
                is_immediate: true,
                ..DeleteGroupRequest::default()
            };
            directory.delete_group(request).await.map(drop)
        } else {
            groups::delete(&GroupRef::Name(name), &self.options, |_| ()).await
        };
        match deleted {
            // The group does not exist if its creation has failed.
            Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
            deleted => Ok(deleted?),
        }
    }
}
