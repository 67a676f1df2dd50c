use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command, time::Duration};

use annulus_security::{Authority, CA_VALIDITY, Error, Tls, TlsFiles};
use rcgen::{CertificateParams, KeyPair, SanType};
use tempfile::TempDir;

use crate::support::*;

pub const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";

pub fn openssl(dir: &Path, args: &str) {
    let output = Command::new("openssl")
        .current_dir(dir)
        .args(args.split_whitespace())
        .output()
        .expect("openssl is installed");
    assert!(
        output.status.success(),
        "{args}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

pub fn request(dir: &Path, key: &str, name: &str, extra: &str) {
    openssl(
        dir,
        &format!(
            "req -x509 -noenc -newkey {key} -subj /CN={name} -keyout {name}.key -out {name}.crt {extra}"
        ),
    );
}

pub fn leaf(dir: &Path, key: &str, name: &str, names: &str) -> TlsFiles {
    let extra = format!(
        "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
    );
    request(dir, key, name, &extra);
    TlsFiles::in_dir(dir, name)
}

#[tokio::test]
#[ignore = "needs OpenSSL 3"]
async fn rsa_and_ecdsa_certificates_from_openssl_work() {
    for key in ["rsa:2048", P256, "ec -pkeyopt ec_paramgen_curve:P-384"] {
        let temp = TempDir::new().unwrap();
        let dir = temp.path();
        request(dir, key, "ca", "");
        let server = leaf(dir, key, "s", "IP:127.0.0.1,URI:annulus://server/s");
        let mut client = leaf(
            dir,
            key,
            "c",
            "URI:spiffe://example/c,URI:annulus://client/c?ring=a&ring=b",
        );
        openssl(dir, "pkey -in c.key -traditional -out traditional.key");
        client.key = dir.join("traditional.key");
        let client = Tls::load(client).unwrap();
        assert_eq!(client.identity().rings(), ["a", "b"]);
        let server = Server::with(Tls::load(server).unwrap());
        assert_eq!(
            call(&server.dial(&client), WATCH).await,
            "client/c",
            "{key}"
        );
    }
}

#[test]
#[ignore = "needs OpenSSL 3"]
fn openssl_verifies_issued_certificates() {
    let pki = Pki::new();
    pki.issue("node/n").write(pki.dir.path(), "n").unwrap();
    for purpose in ["sslserver", "sslclient"] {
        openssl(
            pki.dir.path(),
            &format!(
                "verify -x509_strict -CAfile ca.crt -purpose {purpose} -verify_ip 127.0.0.1 n.crt"
            ),
        );
    }
}

#[test]
fn a_certificate_needs_exactly_one_identity() {
    let pki = Pki::new();
    let files = pki.files(&pki.issue("client/c"));
    let key = KeyPair::from_pem(&fs::read_to_string(&files.key).unwrap()).unwrap();
    let uri = |text: &str| SanType::URI(text.try_into().unwrap());
    for names in [
        vec![SanType::DnsName("localhost".try_into().unwrap())],
        vec![uri("annulus://viewer/v"), uri("annulus://admin/a")],
    ] {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        fs::write(&files.cert, params.self_signed(&key).unwrap().pem()).unwrap();
        let error = Tls::load(files.clone()).unwrap_err();
        assert!(error.to_string().contains("expected 1"), "{error}");
    }
}

#[test]
fn key_files_are_readable_only_by_their_owner_and_never_overwritten() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    let issued = pki.issue("admin/a");
    let files = issued.write(dir, "a").unwrap();
    for key in [&files.key, &dir.join("ca.key")] {
        assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert!(matches!(
        Authority::create(dir, CA_VALIDITY),
        Err(Error::Exists { .. })
    ));
    assert!(matches!(
        pki.issue("admin/a").write(dir, "a"),
        Err(Error::Exists { .. })
    ));
    assert_eq!(fs::read_to_string(&files.key).unwrap(), issued.key_pem);
    fs::remove_file(&files.key).unwrap();
    assert!(issued.write(dir, "a").is_err() && !files.key.exists());
}

#[test]
fn bad_hosts_and_lifetimes_are_rejected() {
    let (pki, identity) = (Pki::new(), "node/n".parse().unwrap());
    for (host, lifetime) in [
        ("h:7001", CA_VALIDITY),
        ("", CA_VALIDITY),
        ("h", Duration::ZERO),
        ("h", Duration::MAX),
    ] {
        assert!(matches!(
            pki.ca.issue(&identity, &[host.into()], lifetime),
            Err(Error::Invalid { .. })
        ));
    }
}

#[test]
fn errors_never_contain_a_private_key() {
    let pki = Pki::new();
    let issued = pki.issue("admin/a");
    let damaged = pki.files(&issued);
    fs::write(&damaged.key, issued.key_pem.replace('\n', " ")).unwrap();
    let pasted = TlsFiles {
        key: issued.key_pem.clone().into(),
        ..damaged.clone()
    };
    for files in [damaged, pasted] {
        let error = Tls::load(files).unwrap_err();
        let shown = format!("{error} {error:?} {issued:?}");
        assert!(!shown.contains(issued.key_pem.lines().nth(2).unwrap()));
    }
}

#[test]
fn all_roots_of_a_ca_bundle_load_in_any_text_encoding() {
    let pki = Pki::new();
    // For a certificate from neither root, the earliest expiry in the bundle is reported.
    let files = pki.files(&Pki::new().issue("viewer/v"));
    let sooner = Authority::generate(CA_VALIDITY / 2).unwrap();
    let (first, second) = (pki.ca.certificate_pem(), sooner.certificate_pem());
    let marked = format!("\u{feff}{first}\u{feff}{second}");
    for bundle in [
        marked.as_bytes().to_vec(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        [first, second].concat().replace('\n', " \r\n  ").into(),
        [first.trim(), second.trim()].concat().into(),
    ] {
        fs::write(&files.ca, bundle).unwrap();
        let tls = Tls::load(files.clone()).unwrap();
        assert_eq!(tls.ca_expires_at(), sooner.expires_at());
    }
}
