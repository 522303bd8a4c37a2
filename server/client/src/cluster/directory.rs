//! A client for the Directory service. The directory is the Raft group that has the records of a cluster's nodes and groups.
//!
//! A node is *enrolled* once the directory has recorded it. The client can use any enrolled node.

use multiraft_proto::cluster::directory_client::DirectoryClient;
use multiraft_proto::cluster::{
    AdoptRequest, AdoptResponse, Changed, CreateGroupsRequest, DeleteGroupRequest, GroupRecord,
    ListGroupsRequest, ListGroupsResponse, PlanRequest, PlanResponse, ReplaceGroupRequest,
    RestoreGroupRequest, SurveyRequest, SurveyResponse, UndeleteGroupRequest, UpdateClusterRequest,
    UpdateGroupRequest, UpdateNodeRequest,
};
use tonic::{Code, Request, Response, Status};

use crate::{Channel, Client, Error, Failover, GroupRef, Options};

/// A connection to a node that is enrolled in a directory.
pub struct Directory {
    /// The directory's report of the cluster's state, fetched when the connection was made.
    pub survey: SurveyResponse,
    pub(super) client: Client,
    pub(crate) options: Options,
    /// The name of the operation, for error messages.
    pub(crate) what: &'static str,
}

impl Directory {
    /// Connects to the first endpoint that responds. That node has to be enrolled.
    pub async fn connect(what: &'static str, options: &Options) -> Result<Self, Error> {
        Self::connect_to_first(what, options).await.map_err(|failure| match failure {
            Error::Status { ref endpoint, .. } if failure.is_without_directory() => Error::Refused {
                what,
                message: format!(
                    "this needs a directory, and the node at {endpoint} has none: found one with `multiraft cluster init`, or \
                     name an enrolled node in --endpoint"
                ),
            },
            other => other,
        })
    }

    /// Like [`Self::connect`], for an operation that also works without a directory.
    ///
    /// Returns `None` if the node is not enrolled, or denies this client access to the directory. Any other failure is an error,
    /// because the operation would have a different effect without the directory.
    pub async fn find(what: &'static str, options: &Options) -> Result<Option<Self>, Error> {
        let is_forbidden = |failure: &Error| {
            matches!(
                failure.code(),
                Some(Code::PermissionDenied | Code::Unauthenticated)
            )
        };
        match Self::connect_to_first(what, options).await {
            Ok(directory) => Ok(Some(directory)),
            Err(failure) if failure.is_without_directory() || is_forbidden(&failure) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Like [`Self::find`], for an operation that only uses the directory to reach nodes. Returns `None` after any failure, without
    /// a warning.
    pub async fn if_any(what: &'static str, options: &Options) -> Option<Self> {
        let mut directory = Self::connect_to_first(what, &options.quiet()).await.ok()?;
        directory.options = options.clone();
        Some(directory)
    }

    /// Connects through the first endpoint that responds. If that node has no directory, no further endpoint is tried.
    async fn connect_to_first(what: &'static str, options: &Options) -> Result<Self, Error> {
        let mut failover = Failover::new(options);
        loop {
            match Self::at(what, &failover.connect().await?, options).await {
                Err(failure) if !failure.is_without_directory() => failover.skip(failure)?,
                outcome => return outcome,
            }
        }
    }

    /// Connects to the directory through the node of `client`.
    pub(crate) async fn at(
        what: &'static str,
        client: &Client,
        options: &Options,
    ) -> Result<Self, Error> {
        let request = client.request(SurveyRequest {});
        Ok(Self {
            survey: client
                .answer(what, client.directory().survey(request))
                .await?,
            client: client.clone(),
            options: options.clone(),
            what,
        })
    }

    /// Returns the connection to the enrolled node.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the records of the requested groups, or of all groups. If the directory has no leader, the records come from the
    /// connected node's local copy, which may be stale.
    pub async fn list(&self, request: ListGroupsRequest) -> Result<ListGroupsResponse, Error> {
        list(self.what, &self.client, request).await
    }

    /// Returns the record of one group, and the id of its cluster.
    pub async fn group(&self, group: &GroupRef) -> Result<(GroupRecord, u64), Error> {
        fetch_record(self.what, &self.client, group).await
    }

    /// Enrols running nodes in the directory, together with their groups.
    pub async fn adopt(&self, request: AdoptRequest) -> Result<AdoptResponse, Error> {
        self.call_long_running(request, DirectoryClient::adopt)
            .await
    }

    /// Returns the replica moves that the directory plans to make.
    pub async fn plan(&self, request: PlanRequest) -> Result<PlanResponse, Error> {
        self.call_long_running(request, DirectoryClient::plan).await
    }

    /// Creates groups, and returns when they are ready to serve clients.
    pub async fn create_groups(&self, request: CreateGroupsRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::create_groups)
            .await
    }

    /// Changes a group's record.
    pub async fn update_group(&self, request: UpdateGroupRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::update_group)
            .await
    }

    /// Deletes a group. The group refuses all clients from then on, and its name becomes free.
    pub async fn delete_group(&self, request: DeleteGroupRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::delete_group)
            .await
    }

    /// Reactivates a deleted group whose data has not been erased yet.
    pub async fn undelete_group(&self, request: UndeleteGroupRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::undelete_group)
            .await
    }

    /// Performs one step of replacing a group with a new group that holds imported data.
    #[doc(hidden)]
    pub async fn replace_group(&self, request: ReplaceGroupRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::replace_group)
            .await
    }

    /// Performs one step of restoring a backup into a new group, without replacing an existing group.
    #[doc(hidden)]
    pub async fn restore_group(&self, request: RestoreGroupRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::restore_group)
            .await
    }

    /// Changes a node's desired state, such as maintenance.
    pub async fn update_node(&self, request: UpdateNodeRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::update_node)
            .await
    }

    /// Changes the cluster's settings.
    pub async fn update_cluster(&self, request: UpdateClusterRequest) -> Result<Changed, Error> {
        self.call_long_running(request, DirectoryClient::update_cluster)
            .await
    }

    /// Calls a method of the Directory service, with the timeout for long-running calls.
    pub(super) async fn call_long_running<M, T>(
        &self,
        message: M,
        method: impl AsyncFnOnce(
            &mut DirectoryClient<Channel>,
            Request<M>,
        ) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        // `for_work` selects the longer timeout, and `answer` waits for the response until that timeout expires.
        let client = self.client.clone().for_work();
        let (mut stub, request) = (client.directory(), client.request(message));
        client.answer(self.what, method(&mut stub, request)).await
    }
}

async fn list(
    what: &'static str,
    client: &Client,
    request: ListGroupsRequest,
) -> Result<ListGroupsResponse, Error> {
    let request = client.request(request);
    client
        .answer(what, client.directory().list_groups(request))
        .await
}

/// Fetches the record of one group, and the id of its cluster.
pub(super) async fn fetch_record(
    what: &'static str,
    client: &Client,
    group: &GroupRef,
) -> Result<(GroupRecord, u64), Error> {
    let request = ListGroupsRequest {
        groups: vec![group.to_string()],
        ..ListGroupsRequest::default()
    };
    let mut listed = list(what, client, request).await?;
    let record = listed.groups.pop().ok_or_else(|| Error::Refused {
        what,
        message: format!("{} does not say which group {group} is", client.endpoint()),
    })?;
    Ok((record, listed.cluster_id))
}
