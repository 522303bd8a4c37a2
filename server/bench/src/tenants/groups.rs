//! The tenants' groups: existing ones, or scratch groups for one run.

use std::sync::Arc;

use multiraft_proto::cluster::{CreateGroupsRequest, DeleteGroupRequest};
use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::{Client, GroupRef, Options, groups};
use tokio::task::JoinSet;
use tonic::Code;

use super::{TenantsArgs, WHAT, progress};
use crate::internal::Error;

/// The groups in one call of the directory.
const CREATED_AT_ONCE: usize = 500;
const DELETED_AT_ONCE: usize = 32;

/// The groups from `--first-group` on, if each serves a read. `None`: the flag is absent, and so is a group.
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

/// Groups that the planner places. Without a directory, they run on the endpoints' nodes.
pub(super) struct Scratch {
    /// The start of their names. It is random, so that no other group is used or deleted.
    pub prefix: String,
    /// The groups whose creation has begun.
    names: Vec<String>,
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

    /// Returns the ids.
    pub async fn create(&mut self, count: u32) -> Result<Vec<u32>, Error> {
        let bar = progress("creating scratch groups", count.into());
        let names: Vec<_> = (1..=count)
            .map(|number| format!("{}{number}", self.prefix))
            .collect();
        let mut ids = Vec::new();
        if let Some(directory) = &self.directory {
            for names in names.chunks(CREATED_AT_ONCE) {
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
        for names in scratch.names.chunks(DELETED_AT_ONCE) {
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
            // Its creation has failed.
            Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
            deleted => Ok(deleted?),
        }
    }
}
