//! The settings of buckets and objects that never change. Reading one, or setting it to what it is, gets S3's answer.

use super::buckets::DEFAULT_REGION;
use super::{Gateway, SignedRequest};
use crate::error::{S3Error, S3Result};
use crate::names::{BucketName, ObjectKey};
use crate::response::{S3Response, document, empty, set_header};
use crate::xml::{OWNER, XmlWriter};
use hyper::{Method, StatusCode};

impl Gateway {
    /// The setting is the parameter that has selected the call.
    pub(super) async fn fixed_setting(
        &self,
        bucket: &BucketName,
        key: Option<&ObjectKey>,
        request: SignedRequest<'_>,
    ) -> S3Result<S3Response> {
        let region = self.region_of(&self.find_bucket(bucket).await?).await?;
        if let Some(key) = key {
            self.find_object(key).await?;
        }
        let head = request.head;
        let setting = head.query.keys().map(String::as_str).find(|name| !matches!(*name, "x-id" | "versionId"));
        let mut response = match (&head.method, setting) {
            (&Method::DELETE, _) => empty(StatusCode::NO_CONTENT),
            (&Method::PUT, Some("acl")) => {
                let is_private = |(name, text): &(String, String)| {
                    matches!(
                        (&name[..], &text[..]),
                        ("ID", OWNER) | ("DisplayName", _) | ("Permission", "FULL_CONTROL")
                    )
                };
                let refusal = || S3Error::unsupported("PUT ?acl with another grant than full control for the owner");
                let fields = self.receive_fields(request, "AccessControlPolicy").await?;
                let has_grant = fields.is_empty() || fields.iter().any(|(name, _)| name == "Permission");
                (has_grant && fields.iter().all(is_private)).then(|| empty(StatusCode::OK)).ok_or_else(refusal)?
            }
            (&Method::PUT, _) => match self.receive_fields(request, "Tagging").await?[..] {
                [] => empty(StatusCode::OK),
                _ => return Err(S3Error::unsupported("PUT ?tagging with tags")),
            },
            (_, Some("tagging")) if key.is_some() => document(XmlWriter::new("Tagging").open("TagSet")),
            (_, Some("location")) => {
                document(XmlWriter::new("LocationConstraint").content(region.as_deref().unwrap_or_default()))
            }
            (_, Some(setting)) => describe(setting)?,
            (_, None) => empty(StatusCode::OK),
        };
        set_header(&mut response, "x-amz-bucket-region", region.as_deref().unwrap_or(DEFAULT_REGION))?;
        Ok(response)
    }
}

fn describe(setting: &str) -> S3Result<S3Response> {
    let (xml, absent) = (XmlWriter::new, |code| Err(S3Error::not_found(code, format!("buckets have no ?{setting}"))));
    match setting {
        // An empty document means that a feature was never turned on.
        "versioning" => Ok(document(&mut xml("VersioningConfiguration"))),
        "logging" => Ok(document(&mut xml("BucketLoggingStatus"))),
        "notification" => Ok(document(&mut xml("NotificationConfiguration"))),
        "accelerate" => Ok(document(&mut xml("AccelerateConfiguration"))),
        "requestPayment" => Ok(document(xml("RequestPaymentConfiguration").field("Payer", "BucketOwner"))),
        "policyStatus" => Ok(document(xml("PolicyStatus").field("IsPublic", false))),
        "ownershipControls" => {
            Ok(document(xml("OwnershipControls").open("Rule").field("ObjectOwnership", "BucketOwnerEnforced")))
        }
        "acl" => {
            let mut acl = xml("AccessControlPolicy");
            acl.owner("Owner").open("AccessControlList").open("Grant");
            acl.owner(r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#);
            Ok(document(acl.field("Permission", "FULL_CONTROL")))
        }
        "policy" => absent("NoSuchBucketPolicy"),
        "tagging" => absent("NoSuchTagSet"),
        "cors" => absent("NoSuchCORSConfiguration"),
        "lifecycle" => absent("NoSuchLifecycleConfiguration"),
        "website" => absent("NoSuchWebsiteConfiguration"),
        "publicAccessBlock" => absent("NoSuchPublicAccessBlockConfiguration"),
        "encryption" => absent("ServerSideEncryptionConfigurationNotFoundError"),
        "replication" => absent("ReplicationConfigurationNotFoundError"),
        "object-lock" => absent("ObjectLockConfigurationNotFoundError"),
        _ => Err(S3Error::unsupported(format!("GET ?{setting}"))),
    }
}
