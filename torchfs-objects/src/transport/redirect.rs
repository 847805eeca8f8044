//! Redirects. Credentials do not follow one to another server, and https never becomes http.

use super::parse_uri;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use object_store::client::HttpRequest;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::{Host, Url};

/// Points a request at the target of its redirect.
pub(super) fn follow(request: &mut HttpRequest, location: &HeaderValue) -> Result<()> {
    let refused = |reason| Error::new(ErrorKind::Protocol, format!("the server redirects to {reason}"));
    let from = Url::parse(&request.uri().to_string()).map_err(|_| refused("an invalid URL"))?;
    let mut to = from.join(&String::from_utf8_lossy(location.as_bytes())).map_err(|_| refused("an invalid URL"))?;
    if to.scheme() != "https" && to.scheme() != from.scheme() {
        return Err(refused("a URL without https"));
    }
    if to.origin() == from.origin() {
        // These fail only for URLs without a host.
        let _ = (to.set_username(from.username()), to.set_password(from.password()));
    } else if to.host().is_some_and(is_instance_service) {
        return Err(refused("the metadata service of a cloud instance"));
    } else {
        request.headers_mut().remove(AUTHORIZATION);
    }
    to.set_fragment(None);
    *request.uri_mut() = parse_uri(to.as_str())?;
    Ok(())
}

/// Whether Amazon, Google or Microsoft have their instance metadata service there.
fn is_instance_service(host: Host<&str>) -> bool {
    match host {
        Host::Domain(name) => matches!(name.trim_end_matches('.'), "metadata" | "metadata.google.internal"),
        Host::Ipv4(address) => address.is_link_local(),
        Host::Ipv6(address) => {
            address.is_unicast_link_local()
                || address.to_ipv4_mapped().is_some_and(|address| address.is_link_local())
                || matches!(address.segments(), [0xfd00, 0xec2, ..] | [0xfd20, 0xce, ..])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::new_request;

    #[test]
    fn passwords_stay_with_their_server_and_https_stays() {
        let target = |location: &'static str| {
            let mut request = new_request(http::Method::GET, "https://user:password@host/a").unwrap();
            follow(&mut request, &HeaderValue::from_static(location)).ok().map(|()| request.uri().to_string())
        };
        assert_eq!(target("https://host/b").unwrap(), "https://user:password@host/b");
        assert_eq!(target("//other/b").unwrap(), "https://other/b");
        assert_eq!(target("http://host/b"), None);
        for service in
            ["//169.254.169.254/", "//[::ffff:a9fe:a9fe]/", "//[fd00:ec2::254]/", "//metadata.google.internal./"]
        {
            assert_eq!(target(service), None, "{service}");
        }
    }
}
