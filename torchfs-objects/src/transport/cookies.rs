//! [`RedirectCookies`]: the cookies that servers set while one request is redirected. They end with that request.

use http::header::{COOKIE, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Uri};
use object_store::client::HttpRequest;
use std::collections::BTreeMap;

/// The values by name and by the servers that get them: a host, or a domain with a dot before it.
#[derive(Default)]
pub(super) struct RedirectCookies(BTreeMap<(String, String), String>);

impl RedirectCookies {
    /// Takes the cookies of an answer from `uri`.
    pub(super) fn store(&mut self, uri: &Uri, headers: &HeaderMap) {
        let host = uri.host().unwrap_or_default().to_ascii_lowercase();
        for cookie in headers.get_all(SET_COOKIE).iter().filter_map(|value| value.to_str().ok()) {
            let mut fields = cookie.split(';').filter_map(|field| field.trim().split_once('='));
            let Some((name, value)) = fields.next() else { continue };
            let scope = match fields.find(|(name, _)| name.eq_ignore_ascii_case("domain")) {
                Some((_, domain)) => format!(".{}", domain.trim_start_matches('.').to_ascii_lowercase()),
                None => host.clone(),
            };
            if covers(&scope, &host) {
                self.0.insert((name.to_owned(), scope), value.to_owned());
            }
        }
    }

    /// Gives a request the cookies of its server, and no others.
    pub(super) fn apply(&self, request: &mut HttpRequest) {
        let host = request.uri().host().unwrap_or_default().to_ascii_lowercase();
        let own = self.0.iter().filter(|((_, scope), _)| covers(scope, &host));
        let text = own.map(|((name, _), value)| format!("{name}={value}")).collect::<Vec<_>>().join("; ");
        request.headers_mut().remove(COOKIE);
        if let Some(mut value) = HeaderValue::try_from(text).ok().filter(|value| !value.is_empty()) {
            value.set_sensitive(true);
            request.headers_mut().insert(COOKIE, value);
        }
    }
}

fn covers(scope: &str, host: &str) -> bool {
    scope.strip_prefix('.').map_or(scope == host, |domain| domain == host || host.ends_with(scope))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::new_request;

    #[test]
    fn a_cookie_goes_only_to_its_host_or_domain() {
        let set = ["own=1; Path=/", "wide=2; Domain=.example.org", "foreign=3; domain=other.org"];
        let headers = set.into_iter().map(|cookie| (SET_COOKIE, HeaderValue::from_static(cookie))).collect();
        let mut cookies = RedirectCookies::default();
        cookies.store(&Uri::from_static("https://a.example.org/x"), &headers);
        let mut request = new_request(http::Method::GET, "https://a.example.org/").unwrap();
        for (url, expected) in [
            ("https://a.example.org/y", Some("own=1; wide=2")),
            ("https://b.example.org/", Some("wide=2")),
            ("https://badexample.org/", None),
            ("https://other.org/", None),
        ] {
            *request.uri_mut() = Uri::from_static(url);
            cookies.apply(&mut request);
            assert_eq!(request.headers().get(COOKIE).map(|value| value.to_str().unwrap()), expected);
        }
    }
}
