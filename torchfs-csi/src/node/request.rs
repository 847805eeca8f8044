//! [`PublishRequest`]: a call of the kubelet, after its arguments were checked.

use super::messages::{
    MULTI_NODE_READER_ONLY, NodePublishVolumeRequest, SINGLE_NODE_READER_ONLY, SINGLE_NODE_SINGLE_WRITER,
    SINGLE_NODE_WRITER,
};
use crate::error::Result;
use crate::mount_directory::TargetRequest;
use crate::mount_table::BindAccess;
use crate::settings::{MountLimits, MountSettings};
use std::path::PathBuf;
use tonic::Status;

pub struct PublishRequest {
    pub path: PathBuf,
    pub target: TargetRequest,
    /// The access mode permits no second target.
    pub is_exclusive: bool,
    pub settings: MountSettings,
    pub token: String,
}

impl PublishRequest {
    pub fn parse(call: NodePublishVolumeRequest, limits: &MountLimits) -> Result<Self> {
        let path = target_path(&call.volume_id, &call.target_path)?;
        let capability = call.volume_capability.ok_or_else(|| Status::invalid_argument("the capability is missing"))?;
        let mount = capability.mount.ok_or_else(|| Status::failed_precondition("TorchFS has no block volumes"))?;
        let settings = MountSettings::parse(&call.volume_context, &mount.mount_flags, limits)?;
        let Some(token) = call.secrets.get("token") else {
            return Err(Status::invalid_argument(
                "the volume needs a nodePublishSecretRef, to a Secret with the key token, from `torchfs token create client`",
            ));
        };
        let mode = capability.access_mode.unwrap_or_default().mode;
        if mode == 0 {
            return Err(Status::invalid_argument("the access mode is missing"));
        }
        let is_exclusive = [SINGLE_NODE_WRITER, SINGLE_NODE_READER_ONLY, SINGLE_NODE_SINGLE_WRITER].contains(&mode);
        let is_read_only = call.readonly || [SINGLE_NODE_READER_ONLY, MULTI_NODE_READER_ONLY].contains(&mode);
        let access = if is_read_only { BindAccess::ReadOnly } else { BindAccess::ReadWrite };
        let target = TargetRequest { volume_id: call.volume_id, access };
        Ok(PublishRequest { path, target, is_exclusive, settings, token: token.trim().to_owned() })
    }

    /// Names the mount. Nobody can find the key of a mount without its token.
    pub fn key(&self) -> String {
        let identity = serde_json::json!([self.token, self.settings.flags()]);
        blake3::hash(identity.to_string().as_bytes()).to_hex()[..40].to_owned()
    }
}

pub fn target_path(volume_id: &str, path: &str) -> Result<PathBuf> {
    if volume_id.is_empty() {
        return Err(Status::invalid_argument("the volume id is missing"));
    }
    if !path.starts_with('/') {
        return Err(Status::invalid_argument(format!("the target path {path:?} is not absolute")));
    }
    Ok(path.into())
}

#[cfg(test)]
mod tests {
    use super::super::messages::{MountVolume, VolumeAccessMode, VolumeCapability};
    use super::*;
    use crate::settings::tests::LIMITS;

    fn parse(change: fn(&mut NodePublishVolumeRequest)) -> Result<PublishRequest> {
        let access_mode = Some(VolumeAccessMode { mode: SINGLE_NODE_WRITER });
        let mut call = NodePublishVolumeRequest {
            volume_id: "volume".into(),
            target_path: "/pods/1".into(),
            volume_capability: Some(VolumeCapability { mount: Some(MountVolume::default()), access_mode }),
            readonly: false,
            secrets: [("token".into(), "one".into())].into(),
            volume_context: [("path".into(), "/data".into())].into(),
        };
        change(&mut call);
        PublishRequest::parse(call, &LIMITS)
    }

    #[test]
    fn volumes_share_a_mount_only_with_equal_tokens_and_settings() {
        let key = |change| parse(change).unwrap().key();
        let first = key(|_| ());
        assert_eq!(first, key(|call| (call.target_path, call.readonly) = ("/pods/2".into(), true)));
        assert_ne!(first, key(|call| call.secrets = [("token".into(), "two".into())].into()));
        assert_ne!(first, key(|call| call.volume_context = [("path".into(), "/other".into())].into()));
        assert_ne!(first, key(|call| call.volume_context.extend([("cacheGroup".into(), "a".into())])));
    }

    #[test]
    fn read_only_many_is_bound_read_only() {
        let access = |change| parse(change).unwrap().target.access;
        assert_eq!(access(|_| ()), BindAccess::ReadWrite);
        assert_eq!(access(|call| call.readonly = true), BindAccess::ReadOnly);
        let many = access(|call| {
            call.volume_capability.as_mut().unwrap().access_mode =
                Some(VolumeAccessMode { mode: MULTI_NODE_READER_ONLY });
        });
        assert_eq!(many, BindAccess::ReadOnly);
    }
}
