//! The certificates and ids of the lost cluster. None may open another tenant's data.

use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_proto::etcdserverpb::kv_client::KvClient;

use super::super::clients::{Client, in_time};
use super::recovery::Output;
use super::tenant::{EMPTY_REVISION, OWNER};
use super::{Disaster, Site};
use crate::Problem;
use crate::directory::persist;

/// What a way to a tenant must do after a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    Opens,
    /// It names a group id, which a restore changes.
    MayFail,
    Fails,
}

/// A client's certificate, or else the operator's with a group's id.
#[derive(Debug, Clone)]
pub struct Way {
    tenant: String,
    files: Option<(String, String)>,
    id: Option<String>,
    due: Due,
}

impl Disaster {
    /// Issues each kind of certificate for a tenant, and one that is revoked.
    pub(super) async fn issue(
        &self,
        site: &Site,
        name: &str,
        due: Due,
    ) -> Result<Vec<Way>, Problem> {
        let id = site.record(name).await?.group_id;
        let way = |files, id, wanted| Way {
            tenant: name.to_owned(),
            files,
            id,
            due: if due == Due::Fails { due } else { wanted },
        };
        let mut ways = vec![way(None, Some(id.to_string()), Due::MayFail)];
        for (folder, flags, due) in [
            ("revoked", "--force", Due::Fails),
            ("rotated", "--rotate --revoke-older", due),
            ("own", "--own-authority", due),
        ] {
            let out = format!("credentials/{name}-{folder}");
            let line = format!("group credentials {name} --out {out} {flags}");
            self.insist(site, &line).await?;
            let files = (format!("{out}/client.crt"), format!("{out}/client.key"));
            ways.push(way(Some(files), None, due));
        }
        for (host, due) in [(name.to_owned(), due), (format!("g{id}"), Due::MayFail)] {
            let line = format!("certs client --name {host} --host {host}.localhost");
            self.program.run(&line).await?;
            let files = ["pem", "key"].map(|it| format!("certs/client-{host}.{it}"));
            ways.push(way(Some(files.into()), None, due));
        }
        Ok(ways)
    }

    pub(super) async fn check_ways(
        &self,
        site: &Site,
        ways: &[Way],
        restored: &Output,
    ) -> Result<(), Problem> {
        let node = site.cluster.node(site.entry);
        for way in ways {
            let channel = match &way.files {
                Some((cert, key)) => node.connect(self.program.tls(cert, key)?)?,
                None => node.channel.clone(),
            };
            let client = Client::plain(channel, way.id.clone());
            let read = || async {
                let request = client.request(RangeRequest {
                    key: OWNER.into(),
                    ..RangeRequest::default()
                });
                let mut kv = KvClient::new(client.channel.clone());
                let found = in_time(kv.range(request)).await?.into_inner().kvs.pop();
                Ok(found.map(|pair| pair.value.escape_ascii().to_string()))
            };
            let owner = match way.due {
                Due::Opens => persist(&format!("{way:?}"), self.patience(), read).await?,
                Due::MayFail | Due::Fails => {
                    let Ok(owner) = read().await else {
                        self.count("refused ways");
                        continue;
                    };
                    owner
                }
            };
            // The lost object can hold a tenant's first write. That tenant is then the only one without its name.
            let has_name = restored.row(&way.tenant)["revision"] != EMPTY_REVISION;
            if way.due == Due::Fails || owner.as_ref() != has_name.then_some(&way.tenant) {
                self.problem(format!("identity: {way:?} opens the data of {owner:?}"));
            }
            self.count("open ways");
        }
        Ok(())
    }
}
