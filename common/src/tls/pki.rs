//! The private CA of a cluster, for `izar pki` and `izar dev`. It issues certificates for nodes and
//! API servers. The CA's key stays in a folder of the operator; daemons never read it.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::durable::{self, NewFileReadAccess};
use crate::id::{ClusterId, Hash, NodeIdentity};
use crate::seal::{create_private, read_private};

const CA_VALIDITY_DAYS: i64 = 3650;
const SECONDS_PER_DAY: u64 = 24 * 3600;
/// Validity of the issued certificates: more than two years, so one missed yearly renewal does no
/// harm. Renewal needs no restart.
const LEAF_VALIDITY_DAYS: i64 = 825;
/// The prefix before the cluster's name in the CA's common name.
const CA_COMMON_NAME_PREFIX: &str = "izar ca ";

/// Creates a CA for a cluster: `ca.pem`, and `ca.key`, which only its owner may read. Never
/// overwrites either.
pub fn init(dir: &Path, cluster: &ClusterId) -> anyhow::Result<()> {
    durable::create_folder(dir, NewFileReadAccess::Any)
        .with_context(|| format!("create the folder {}", dir.display()))?;
    let cert_path = dir.join("ca.pem");
    let key_path = dir.join("ca.key");
    for path in [&cert_path, &key_path] {
        ensure!(
            !path.exists(),
            "{} exists: a CA is never overwritten",
            path.display()
        );
    }
    let mut params = base_params(
        &format!("{CA_COMMON_NAME_PREFIX}{cluster}"),
        CA_VALIDITY_DAYS,
    );
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = generate_key().context("make the CA's key")?;
    let cert = params
        .self_signed(&key)
        .context("sign the CA's certificate")?;
    create_private(&key_path, key.serialize_pem().as_bytes())
        .with_context(|| format!("write {}", key_path.display()))?;
    std::fs::write(&cert_path, cert.pem()).with_context(|| format!("write {}", cert_path.display()))
}

/// Issues a node's certificate: `<out>/<node>.pem` and `<node>.key`, with the identity as URI and
/// `hosts` as names. Replaces the node's previous one.
pub fn issue(
    dir: &Path,
    identity: &NodeIdentity,
    hosts: &[String],
    out: &Path,
) -> anyhow::Result<()> {
    issue_until(dir, identity, hosts, out, LEAF_VALIDITY_DAYS)
}

/// Like [`issue`], but valid until the start of the day that is `days` from now; with 0 it has
/// already expired.
pub fn issue_until(
    dir: &Path,
    identity: &NodeIdentity,
    hosts: &[String],
    out: &Path,
    days: i64,
) -> anyhow::Result<()> {
    let mut params = base_params(identity.node.as_str(), days);
    params.subject_alt_names = subject_alt_names(hosts)?;
    params
        .subject_alt_names
        .push(SanType::URI(identity.to_string().try_into()?));
    // Nodes use one certificate for dialling and for accepting.
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let ca = CertificateAuthority::load(dir)?;
    ensure!(
        ca.cluster == identity.cluster.as_str(),
        "the CA in {} belongs to cluster {}, not to {}",
        dir.display(),
        ca.cluster,
        identity.cluster
    );
    ca.sign(params, identity.node.as_str(), out)
}

/// Issues a certificate for an API server: `<out>/<name>.pem` and `<name>.key`. It has no identity,
/// so it cannot be used as a node's certificate.
pub fn issue_server(dir: &Path, name: &str, hosts: &[String], out: &Path) -> anyhow::Result<()> {
    ensure!(
        !name.is_empty() && !name.contains('/'),
        "`{name}` is not the name of a file"
    );
    ensure!(
        !hosts.is_empty(),
        "a server's certificate needs at least one host"
    );
    let mut params = base_params(name, LEAF_VALIDITY_DAYS);
    params.subject_alt_names = subject_alt_names(hosts)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    CertificateAuthority::load(dir)?.sign(params, name, out)
}

/// The [`fingerprint`] of the first certificate in a PEM file.
pub fn read_fingerprint(path: &Path) -> anyhow::Result<String> {
    Ok(fingerprint(&super::files::read_certs(path)?[0]))
}

/// The SHA-256 of a certificate in DER, as `openssl x509 -fingerprint -sha256` prints it: `AB:CD:…`.
pub fn fingerprint(certificate: &[u8]) -> String {
    let bytes = Hash::of(certificate).0;
    bytes.map(|byte| format!("{byte:02X}")).join(":")
}

/// Makes a P-256 key. rcgen's default is P-384, which makes every handshake slower.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Parameters that all certificates share. They are valid from 24 hours ago, since clocks differ.
/// The start is exact to the second: among a node's certificates, the one that starts later is the
/// newer one, and revocations depend on that.
fn base_params(common_name: &str, days: i64) -> CertificateParams {
    let now_s = crate::clock::wall_ms() / 1000;
    let today = (now_s / SECONDS_PER_DAY) as i64;
    let time = Duration::from_secs(now_s % SECONDS_PER_DAY);
    let date = |day: i64| {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(day.max(0) as u64 * SECONDS_PER_DAY)
    };
    let mut params = CertificateParams::default();
    params.not_before = date(today - 1) + time;
    params.not_after = date(today + days);
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params
}

fn subject_alt_names(hosts: &[String]) -> anyhow::Result<Vec<SanType>> {
    let parse_host = |host: &String| match host.parse::<IpAddr>() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) if rustls_pki_types::DnsName::try_from(host.as_str()).is_ok() => {
            Ok(SanType::DnsName(host.clone().try_into()?))
        }
        Err(_) => bail!("`{host}` is neither a host name nor an address"),
    };
    hosts.iter().map(parse_host).collect()
}

struct CertificateAuthority {
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    fn load(dir: &Path) -> anyhow::Result<Self> {
        let cert_path = dir.join("ca.pem");
        let key_path = dir.join("ca.key");
        let pem = std::fs::read_to_string(&cert_path)
            .with_context(|| format!("read the CA's certificate {}", cert_path.display()))?;
        let key_pem =
            String::from_utf8(read_private(&key_path)?).context("the CA's key is not PEM")?;
        let key = KeyPair::from_pem(&key_pem)
            .with_context(|| format!("use the CA's key {}", key_path.display()))?;
        let cluster = cluster_of(&pem)
            .with_context(|| format!("{} is not a CA of izar", cert_path.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key)
            .with_context(|| format!("use the CA's certificate {}", cert_path.display()))?;
        Ok(Self { cluster, issuer })
    }

    fn sign(&self, mut params: CertificateParams, name: &str, out: &Path) -> anyhow::Result<()> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = generate_key().context("make a key")?;
        let cert = params
            .signed_by(&key, &self.issuer)
            .context("sign a certificate")?;
        durable::create_folder(out, NewFileReadAccess::Any)
            .with_context(|| format!("create the folder {}", out.display()))?;
        // The key is written first. A daemon that checks the files in between finds that they do
        // not match, and checks again later.
        replace_file(
            &out.join(format!("{name}.key")),
            key.serialize_pem().as_bytes(),
        )?;
        replace_file(&out.join(format!("{name}.pem")), cert.pem().as_bytes())
    }
}

fn cluster_of(pem: &str) -> Option<String> {
    use x509_parser::prelude::{FromDer as _, X509Certificate};
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, cert) = X509Certificate::from_der(&der).ok()?;
    let name = cert.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.strip_prefix(CA_COMMON_NAME_PREFIX)?.to_owned())
}

/// Replaces a file atomically. Keys stay readable only by their owner.
fn replace_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let is_key = path.extension().is_some_and(|extension| extension == "key");
    let permission = if is_key {
        NewFileReadAccess::Owner
    } else {
        NewFileReadAccess::Any
    };
    durable::write(path, content, permission).with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_are_p256() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        init(dir, &"test".parse().unwrap()).unwrap();
        issue_server(dir, "api", &["localhost".to_owned()], dir).unwrap();
        for name in ["ca.key", "api.key"] {
            let pem = std::fs::read_to_string(dir.join(name)).unwrap();
            let key = KeyPair::from_pem(&pem).unwrap();
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256, "{name}");
        }
    }
}
