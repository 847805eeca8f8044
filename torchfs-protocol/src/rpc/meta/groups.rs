//! What the clients of cache groups ask the metadata leader. No request waits longer for a leader than [`META_DEADLINE`].

use super::{MetaClient, RetriableRequest, SendHistory, query_reply_in};
use crate::error::{Error, ErrorKind, Result};
use crate::meta::{MetaQuery, QueryReply};
use crate::rpc::extended::{ExtendedFault, ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use crate::rpc::group_message::{GroupsReply, GroupsRequest};
use crate::rpc::{MetaFault, MetaRpcRequest};
use crate::security::SecurityState;
use crate::settings::META_DEADLINE;

impl MetaClient {
    /// Sends a request about cache groups.
    pub(in crate::rpc) async fn ask_groups(
        &self,
        request: &(dyn Fn() -> GroupsRequest + Send + Sync),
    ) -> Result<GroupsReply> {
        let make = || MetaMessage::New(ExtendedRpcRequest::Groups(request()));
        let history = &SendHistory::default();
        let ask = RetriableRequest { make: &make, take: groups_reply_in, retry_timeout: META_DEADLINE, history };
        Box::pin(self.ask(ask)).await
    }

    /// Asks which tokens are revoked.
    pub(in crate::rpc) async fn security_state(&self) -> Result<SecurityState> {
        let make = || MetaRpcRequest::Query { query: MetaQuery::Security };
        match Box::pin(self.ask_once(&make, query_reply_in, META_DEADLINE)).await? {
            QueryReply::Security(state) => Ok(state),
            _ => Err(Error::new(ErrorKind::Protocol, "metadata sent no access rules")),
        }
    }
}

fn groups_reply_in(reply: MetaReply) -> Option<Result<GroupsReply, MetaFault>> {
    match reply {
        MetaReply::New(ExtendedRpcResponse::Groups(result)) => Some(result.map_err(ExtendedFault::into_fault)),
        _ => None,
    }
}
