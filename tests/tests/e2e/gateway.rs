//! The gateway's three protocols, spoken by hand. `tests/cases` has the real clients, and the odd requests.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use aws_lc_rs::{digest, hmac};
use potluck_tests::http::{get, request};
use potluck_tests::process::{Client, ProcessCluster, RunningProcess, quick};
use potluck_tests::vaults::noise;
use serde_json::Value;

/// Longest wait for the gateway's start, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// A running gateway, and the key that the requests use.
struct Gateway {
    process: RunningProcess,
    /// By protocol.
    urls: Value,
    id: String,
    secret: String,
}

impl Gateway {
    fn start(cluster: &ProcessCluster, client: &Client) -> Result<Self> {
        let key: Value = serde_json::from_str(&client.run(["serve", "key", "add", "--json", "all"])?.ok()?.out)?;
        let process = client.start(["serve", "restic", "webdav", "s3", "--json", "--listen", "127.0.0.1:0"])?;
        cluster.until("the gateway names its addresses", PATIENCE, |_| Ok(process.output()?.ends_with('\n')))?;
        let urls = serde_json::from_str(&process.output()?)?;
        let field = |name: &str| key[name].as_str().map(String::from).context("the key lacks a field");
        Ok(Self { process, urls, id: field("id")?, secret: field("secret")? })
    }

    fn address(&self, protocol: &str) -> SocketAddr {
        self.urls[protocol].as_str().unwrap().trim_start_matches("http://").parse().unwrap()
    }

    fn ask(&self, protocol: &str, method: &str, path: &str, body: &str) -> Result<(u16, String)> {
        if protocol == "s3" {
            return self.ask_s3(method, path, body);
        }
        let key = base64_simd::STANDARD.encode_to_string(format!("{}:{}", self.id, self.secret));
        request(self.address(protocol), method, path, &[&format!("authorization: Basic {key}")], body)
    }

    /// Signs the request with version 4 of AWS's signature.
    fn ask_s3(&self, method: &str, path: &str, body: &str) -> Result<(u16, String)> {
        const SIGNED: &str = "host;x-amz-content-sha256;x-amz-date";
        let address = self.address("s3");
        let now = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
        let scope = format!("{}/us-east-1/s3/aws4_request", &now[..8]);
        let hash = sha256(body);
        let content = format!("x-amz-content-sha256:{hash}");
        let date = format!("x-amz-date:{now}");

        let canonical = format!("{method}\n{path}\n\nhost:{address}\n{content}\n{date}\n\n{SIGNED}\n{hash}");
        let message = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{}", sha256(&canonical));
        let sign = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", self.secret).into_bytes(), sign);
        let authorization = format!(
            "authorization: AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED}, Signature={}",
            self.id,
            hex(&sign(key, &message))
        );
        request(address, method, path, &[&content, &date, &authorization], body)
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn sha256(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

#[test]
fn each_protocol_stores_a_file_that_needs_the_key_and_outlives_the_gateway() -> Result<()> {
    let cluster = ProcessCluster::found(quick())?;
    let client = cluster.client("client");
    client.run(["vault", "create", "--token", &cluster.invite(&["--vault"])?, "--no-passphrase"])?.ok()?;
    let mut gateway = Gateway::start(&cluster, &client)?;
    assert_eq!(gateway.ask("s3", "PUT", "/box", "")?.0, 200);

    let content = hex(&noise(1, 100_000));
    let restic_path = format!("/repo/keys/{}", sha256(&content));
    let uploads = [("s3", "PUT", "/box/one"), ("webdav", "PUT", "/box/two"), ("restic", "POST", &restic_path)];
    for (protocol, method, path) in uploads {
        let (status, answer) = gateway.ask(protocol, method, path, &content)?;
        assert!(matches!(status, 200 | 201), "{protocol}: {status} {answer}");
        assert!(gateway.ask(protocol, "GET", path, "")? == (200, content.clone()), "{protocol}");
    }

    gateway.secret.push('x');
    for (protocol, _, path) in uploads {
        assert!(matches!(gateway.ask(protocol, "GET", path, "")?.0, 401 | 403), "{protocol} with a wrong key");
        assert!(matches!(get(gateway.address(protocol), path)?.0, 401 | 403), "{protocol} without a key");
    }

    gateway.process.kill()?;
    for (protocol, _, path) in uploads {
        assert!(client.run(["cat", path])?.ok()?.out == content, "{protocol}");
    }
    Ok(())
}
