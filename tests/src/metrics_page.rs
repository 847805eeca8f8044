//! [`MetricsPage`]: what a process serves to Prometheus.

use std::io::{Read, Write};
use std::net::TcpStream;

/// One response of `/metrics`.
#[derive(Debug)]
pub struct MetricsPage(pub String);

impl MetricsPage {
    /// # Panics
    /// If no process serves metrics there.
    pub fn fetch(addr: &str) -> Self {
        let mut stream = TcpStream::connect(addr).expect("the process serves metrics");
        let request = format!("GET /metrics HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("sends");
        let mut page = String::new();
        stream.read_to_string(&mut page).expect("receives");
        assert!(page.starts_with("HTTP/1.1 200"), "{page}");
        MetricsPage(page)
    }

    /// The value of a series, which is named with its labels.
    ///
    /// # Panics
    /// If the page lacks it.
    #[track_caller]
    pub fn value(&self, series: &str) -> f64 {
        let value = self.0.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {series} in {}", self.0)).parse().expect("a number")
    }
}
