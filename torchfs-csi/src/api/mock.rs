//! An API server for tests, whose answers come from a function.

use super::{KubernetesApi, http_client};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

/// `answer` gets the method, the path and the body, and returns the objects of the response; `None` means 404.
pub fn serve(mut answer: impl FnMut(&str, &str, Value) -> Option<Vec<Value>> + Send + 'static) -> KubernetesApi {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    // It ends with the process of the test.
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<String> =
                stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut body).unwrap();
            let request: Vec<&str> = head[0].split(' ').collect();
            let objects = answer(request[0], request[1], serde_json::from_slice(&body).unwrap_or_default());
            let status = if objects.is_some() { 200 } else { 404 };
            let lines: Vec<String> = objects.iter().flatten().map(|object| format!("{object}\n")).collect();
            let response = format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{}", lines.concat());
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    let authority = rcgen::generate_simple_self_signed(["unused".to_owned()]).unwrap().cert;
    let encoded = BASE64_STANDARD.encode(authority.der());
    let http = http_client(&format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n")).unwrap();
    KubernetesApi { http, origin, namespace: "torchfs".to_owned(), token_file: "/dev/null".into() }
}
