//! Files and lifetimes as automated issuers produce them.

use std::{
    fs,
    os::unix::fs::symlink,
    time::{Duration, SystemTime},
};

use annulus_security::{Authority, CA_VALIDITY, Issued, Limits, Role, Tls, TlsFiles};
use tempfile::TempDir;

use crate::{
    certificates::{P256, leaf, openssl, request},
    support::*,
};

const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

/// A CA that `pki` has signed.
struct Intermediate {
    ca: Authority,
    pem: String,
}

impl Intermediate {
    fn new(pki: &Pki, valid_for: Duration) -> Self {
        let (dir, ca) = (pki.dir.path(), Authority::generate(valid_for).unwrap());
        fs::write(dir.join("own.crt"), ca.certificate_pem()).unwrap();
        openssl(
            dir,
            "x509 -in own.crt -CA ca.crt -CAkey ca.key -preserve_dates -out signed.crt",
        );
        let pem = fs::read_to_string(dir.join("signed.crt")).unwrap();
        Self { ca, pem }
    }

    /// A certificate, followed by this intermediate.
    fn issue(&self, identity: &str, lifetime: Duration) -> Issued {
        let mut issued = issue(&self.ca, identity, lifetime);
        issued.cert_pem += &self.pem;
        issued
    }
}

fn issue(ca: &Authority, identity: &str, lifetime: Duration) -> Issued {
    let now = SystemTime::now();
    ca.issue_between(&identity.parse().unwrap(), &[], now, now + lifetime)
        .unwrap()
}

#[test]
fn renewal_is_overdue_with_a_quarter_of_the_lifetime_or_14_days_left() {
    let pki = Pki::new();
    for (lifetime, notice) in [(HOUR, HOUR / 4), (DAY, 6 * HOUR), (90 * DAY, 14 * DAY)] {
        let expiry = pki.load(&issue(&pki.ca, "node/n", lifetime)).expiry();
        assert_eq!(expiry.renew_by + notice, expiry.at);
        assert_eq!(expiry.ca_renew_by + 30 * DAY, pki.ca.expires_at());
    }
}

#[test]
#[ignore = "needs OpenSSL 3"]
fn an_intermediate_that_expires_before_its_leaf_limits_the_chain() {
    let pki = Pki::new();
    let middle = Intermediate::new(&pki, DAY);
    let expiry = pki.load(&middle.issue("server/s", 90 * DAY)).expiry();
    assert_eq!(expiry.at, middle.ca.expires_at());
    assert_eq!(expiry.intermediate_at, Some(expiry.at));
    assert!(expiry.renew_by < SystemTime::now());
    assert_eq!(expiry.ca_at, pki.ca.expires_at());

    let hourly = middle.issue("server/s", HOUR);
    let expiry = pki.load(&hourly).expiry();
    assert_eq!(expiry.at, hourly.expires_at);
    assert!(expiry.renew_by > SystemTime::now());
}

#[test]
#[ignore = "needs OpenSSL 3"]
fn certificates_outside_the_chain_limit_nothing() {
    let pki = Pki::new();
    let (old, new) = (
        Intermediate::new(&pki, DAY),
        Intermediate::new(&pki, CA_VALIDITY),
    );
    let mut issued = issue(&new.ca, "server/s", 90 * DAY);
    issued.cert_pem = [issued.cert_pem.as_str(), &old.pem, &new.pem].concat();
    let files = pki.files(&issued);
    let bundle = [old.ca.certificate_pem(), pki.ca.certificate_pem()].concat();
    fs::write(&files.ca, bundle).unwrap();
    let tls = Tls::load(files).unwrap();
    assert_eq!(tls.expires_at(), issued.expires_at);
    assert_eq!(tls.ca_expires_at(), pki.ca.expires_at());
}

#[test]
#[ignore = "needs OpenSSL 3"]
fn a_new_root_with_the_same_name_does_not_hide_the_expiry_of_the_old_one() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path();
    request(dir, P256, "ca", "-days 2");
    let files = leaf(dir, P256, "c", "URI:annulus://client/c");
    let old = fs::read_to_string(&files.ca).unwrap();
    request(dir, P256, "ca", "-days 900");
    let new = fs::read_to_string(&files.ca).unwrap();
    fs::write(&files.ca, [new, old].concat()).unwrap();
    assert!(Tls::load(files).unwrap().ca_expires_at() < SystemTime::now() + 3 * DAY);
}

#[tokio::test]
#[ignore = "needs OpenSSL 3"]
async fn an_expired_intermediate_closes_connections_and_is_named_at_startup() {
    let pki = Pki::new();
    let server = pki.server(Limits::default());
    let middle = Intermediate::new(&pki, Duration::from_secs(4));
    let tls = pki.load(&middle.issue("relay/r", DAY));
    let mut stream = watch(&server.dial(&tls)).await.unwrap();
    assert!(bounded(stream.message()).await.is_err());
    let error = tls.check_listener(&[Role::Relay], None).unwrap_err();
    assert!(error.to_string().contains("intermediate CN="), "{error}");
}

#[tokio::test]
#[ignore = "needs OpenSSL 3"]
async fn one_file_may_hold_the_key_and_the_chain_and_the_ca_file_only_the_intermediate() {
    let pki = Pki::new();
    let middle = Intermediate::new(&pki, 90 * DAY);
    fs::write(pki.dir.path().join("ca.crt"), &middle.pem).unwrap();
    let [server, client] = ["server/s", "client/c"].map(|identity| {
        let issued = middle.issue(identity, DAY);
        let mut files = pki.files(&issued);
        fs::write(&files.cert, [issued.key_pem, issued.cert_pem].concat()).unwrap();
        files.key.clone_from(&files.cert);
        Tls::load(files).unwrap()
    });
    assert_eq!(client.ca_expires_at(), middle.ca.expires_at());
    let server = Server::with(server);
    assert_eq!(call(&server.dial(&client), WATCH).await, "client/c");
}

#[test]
fn a_chain_in_the_wrong_order_is_named() {
    let pki = Pki::new();
    let mut issued = pki.issue("server/s");
    issued.cert_pem.insert_str(0, pki.ca.certificate_pem());
    let error = Tls::load(pki.files(&issued)).unwrap_err();
    assert!(error.to_string().contains("wrong order"), "{error}");
}

#[test]
#[ignore = "needs OpenSSL 3"]
fn a_renewal_that_loses_a_key_usage_or_is_not_valid_yet_is_not_used() {
    let pki = Pki::new();
    let renew = |usages: &str| {
        let names = format!("URI:annulus://relay/r -addext extendedKeyUsage={usages}");
        leaf(pki.dir.path(), P256, "r", &names)
    };
    let tls = Tls::load(renew("serverAuth,clientAuth")).unwrap();
    tls.check_listener(&[Role::Relay], None).unwrap();
    for (kept, lost) in [("serverAuth", "clientAuth"), ("clientAuth", "serverAuth")] {
        renew(kept);
        assert!(tls.reload().unwrap_err().to_string().contains(lost));
    }
    let now = SystemTime::now();
    let early = pki
        .ca
        .issue_between(&tls.identity(), &[], now + HOUR, now + DAY)
        .unwrap();
    fs::write(&tls.files().cert, early.cert_pem).unwrap();
    fs::write(&tls.files().key, early.key_pem).unwrap();
    let error = tls.reload().unwrap_err();
    assert!(error.to_string().contains("not valid until"), "{error}");
}

#[test]
fn a_kubernetes_secret_is_reloaded_when_its_symlink_is_swapped() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    let publish = |name: &str| {
        let issued = pki.issue(&format!("client/{name}"));
        issued.write(&dir.join(name), "tls").unwrap();
        symlink(name, dir.join("..data_tmp")).unwrap();
        fs::rename(dir.join("..data_tmp"), dir.join("..data")).unwrap();
    };
    publish("old");
    for file in ["tls.crt", "tls.key"] {
        symlink(format!("..data/{file}"), dir.join(file)).unwrap();
    }
    let tls = Tls::load(TlsFiles::in_dir(dir, "tls")).unwrap();
    publish("new");
    tls.reload().unwrap();
    assert_eq!(tls.identity().name(), "new");
}
