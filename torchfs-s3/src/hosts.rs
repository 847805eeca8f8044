//! [`HostNames`]: whether a request has its bucket in the host name or in the path.
//!
//! A name that begins with an existing bucket is refused in doubt. Any other unknown name counts as the gateway's own.

use crate::error::{S3Error, S3Result, if_present};
use crate::names::BucketName;
use crate::request::S3Request;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use torchfs_core::Client;
use torchfs_protocol::meta::FileKind;

const HOST_BYTES_MAX: usize = 253;
const LOOKUP_DEADLINE: Duration = Duration::from_secs(5);

/// How long a verdict of DNS is used.
const VERDICT_KEPT: Duration = Duration::from_secs(300);
const VERDICTS_MAX: usize = 256;

#[derive(Debug)]
pub struct HostNames {
    scheme: &'static str,
    /// The names of the gateway, in lower case.
    domains: Vec<String>,
    /// Names that DNS has shown to be those of the gateway itself, with the time.
    own_names: watch::Sender<HashMap<String, Instant>>,
}

impl HostNames {
    pub fn new(scheme: &'static str, domains: Vec<String>) -> Self {
        HostNames { scheme, domains, own_names: watch::Sender::default() }
    }

    /// The URL of a request's object, as its client reaches it.
    pub fn url(&self, request: &S3Request) -> S3Result<String> {
        let scheme = request.header("x-forwarded-proto")?.filter(|scheme| *scheme == "https").unwrap_or(self.scheme);
        Ok(format!("{scheme}://{}{}", request.header("host")?.unwrap_or_default(), request.raw_path))
    }

    /// Moves a bucket from the host name to the beginning of the path.
    pub async fn move_bucket_to_path(&self, client: &Client, request: &mut S3Request) -> S3Result<()> {
        let host = host_name(request.header("host")?.unwrap_or_default());
        if host.starts_with('[') || host.parse::<IpAddr>().is_ok() || self.domains.contains(&host) {
            return Ok(());
        } else if host.len() > HOST_BYTES_MAX {
            return Err(S3Error::invalid(format!("a host name has at most {HOST_BYTES_MAX} bytes")));
        }
        let splits: Vec<_> = host.match_indices('.').map(|(dot, _)| (&host[..dot], &host[dot + 1..])).collect();
        if let Some((bucket, _)) = splits.iter().find(|(_, rest)| self.domains.iter().any(|domain| domain == rest)) {
            request.path = format!("/{}{}", BucketName::parse(bucket)?, request.path);
            return Ok(());
        }
        for (bucket, rest) in splits {
            let Ok(bucket) = BucketName::parse(bucket) else { continue };
            let found = if_present(client.lstat(bucket.path()).await)?;
            if found.is_some_and(|attr| attr.kind != FileKind::File) && !self.is_own_name(&host, rest).await {
                let message = format!(
                    "the host name {host} begins with the bucket {bucket}: let the client use path-style addressing, or \
                     start the gateway with `--domain {rest}`; if that name is the gateway's own, with `--domain {host}`"
                );
                return Err(S3Error::bad_request("InvalidRequest", message));
            }
        }
        Ok(())
    }

    /// A name with a bucket has the address of the `rest` behind the bucket, or of a wildcard there.
    async fn is_own_name(&self, host: &str, rest: &str) -> bool {
        let checked = self.own_names.borrow().get(host).copied();
        if checked.is_some_and(|time| time.elapsed() < VERDICT_KEPT) {
            return true;
        }
        let sibling = format!("torchfs-no-such-bucket.{rest}");
        let lookups = async { tokio::join!(addresses(host), addresses(rest), addresses(&sibling)) };
        let is_own = match timeout(LOOKUP_DEADLINE, lookups).await {
            Ok((own, parent, wildcard)) if !own.is_empty() => own.is_disjoint(&parent) && own.is_disjoint(&wildcard),
            // An outage of DNS changes no verdict.
            _ => checked.is_some(),
        };
        self.own_names.send_modify(|names| {
            names.remove(host);
            if is_own && names.len() < VERDICTS_MAX {
                names.insert(host.to_owned(), Instant::now());
            }
        });
        is_own
    }
}

/// In lower case, and without a port or a last dot.
pub fn host_name(authority: &str) -> String {
    authority.split(':').next().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
}

async fn addresses(host: &str) -> BTreeSet<IpAddr> {
    tokio::net::lookup_host((host, 0)).await.into_iter().flatten().map(|addr| addr.ip()).collect()
}
