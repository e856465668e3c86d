//! Tests that each certificate of a chain limits the trust in it, with Redis as the judge.
//!
//! A form is a script as in `certificate_forms`. It makes `peer.crt`, and names the CAs to trust.
//! The peer connects as a client, and serves as the target of `MIGRATE`.

use std::{fs, sync::Arc};

use eagle_tests::{
    oracles,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};
use tempfile::TempDir;

use super::{certificate_forms::CertificateFiles, text};

/// `top NAME`, `sub NAME ISSUER` and `peer ISSUER` take extensions. `redate NAME ISSUER YEAR` makes
/// a certificate valid in only that year. `trusted` adds to the CA that has signed the servers.
const FUNCTIONS: &str = r#"
top() { new $1 -addext basicConstraints=CA:TRUE$length $(each "${@:2}"); }
sub() { sign $1 $2 TRUE$length $(each "${@:3}"); }
peer() { sign peer $1 FALSE -subj ${subject:-/CN=peer} $(each "${@:2}"); }
each() { for extension; do echo -addext $extension; done; }
trusted() { for name in root "$@"; do cat $name.crt; done >ca.crt; }
redate() {
  : >index; printf '[ca]\ndefault_ca=a\n[a]\ndatabase=index\nserial=serial\nnew_certs_dir=.
    policy=p\ndefault_md=sha256\ncopy_extensions=copy\n[p]\nCN=supplied\n' >ca.conf
  openssl x509 -x509toreq -in $1.crt -key $1.key -copy_extensions copy -out request
  openssl ca -batch -notext -rand_serial -config ca.conf -cert $2.crt -keyfile $2.key -in request \
    -startdate ${3}0101000000Z -enddate ${3}1231000000Z -out redated
  mv redated $1.crt
}
"#;

const BOTH: [bool; 2] = [true, true];
const NEITHER: [bool; 2] = [false, false];
const CLIENT: [bool; 2] = [true, false];
const SERVER: [bool; 2] = [false, true];

/// Each form, and whether its peer is accepted as a client and as a server.
const FORMS: &[(&str, [bool; 2])] = &[
    ("top a; sub b a; peer b; trusted a b", BOTH),
    // Validity.
    ("top a; peer a; redate a a 2020; trusted a", NEITHER),
    ("top a; peer a; redate a a 2200; trusted a", NEITHER),
    ("top a; sub b a; peer b; redate b a 2020; trusted a b", NEITHER),
    ("top a; sub b a; peer b; redate a a 2020; trusted a b", NEITHER),
    ("top a; sub b a; peer b; redate a a 2020; trusted a b peer", NEITHER),
    ("top a; sub b a; peer b; cp a.crt renewed.crt; redate a a 2020; trusted a b renewed", BOTH),
    // Usage.
    ("top a; sub b a extendedKeyUsage=serverAuth; peer b; trusted a b", SERVER),
    ("top a extendedKeyUsage=clientAuth; sub b a; peer b; trusted a b", CLIENT),
    ("top a extendedKeyUsage=clientAuth; peer a; trust a -addtrust serverAuth; trusted a", SERVER),
    ("top a; peer a keyUsage=keyEncipherment; trusted a", SERVER),
    ("top a; peer a nsCertType=server; trusted a", SERVER),
    ("top peer extendedKeyUsage=serverAuth; trusted peer", SERVER),
    // The right to sign.
    ("top a keyUsage=digitalSignature; peer a; trusted a", NEITHER),
    ("top a; sub b a keyUsage=cRLSign; peer b; cat b.crt >>peer.crt; trusted a", NEITHER),
    ("new a -addext subjectAltName=DNS:a; peer a; trusted a", NEITHER),
    ("new a -addext keyUsage=keyCertSign; peer a; trusted a", BOTH),
    ("top a 1.2.3.4=critical,ASN1:NULL; peer a; trusted a", NEITHER),
    ("top a 2.25.329800735698586629295641978511506172918=ASN1:NULL; peer a; trusted a", BOTH),
    ("top a; top b keyUsage=DER:0500; peer a; trusted a b", BOTH),
    ("length=,pathlen:0 top a; sub b a; peer b; trusted a b", NEITHER),
    ("length=,pathlen:0 top a; sub b a; peer b; cat b.crt >>peer.crt; trusted a", NEITHER),
    ("length=,pathlen:1 top a; length=,pathlen:0 sub b a; peer b; trusted a b", BOTH),
];

/// The name constraints of a root, above an intermediate in the CA file. Then the peer's subject
/// and alternative name, and whether they are allowed.
const NAMES: &[(&str, &str, &str, bool)] = &[
    ("permitted\\;DNS:a.test", "/CN=b.test", "DNS:x.A.test", true),
    ("permitted\\;DNS:a.test", "/CN=peer", "DNS:xa.test", false),
    ("permitted\\;DNS:a.test", "/CN=b.test", "IP:10.0.0.1", false),
    ("excluded\\;IP:10.0.0.0/255.0.0.0", "/CN=peer", "IP:10.0.0.1", false),
    ("permitted\\;IP:10.0.0.0/255.0.0.0", "/CN=peer", "IP:10.9.0.1", true),
    ("permitted\\;URI:a.test", "/CN=peer", "URI:spiffe://a.test/app", true),
    ("permitted\\;URI:.a.test", "/CN=peer", "URI:spiffe://a.test/app", false),
    ("permitted\\;email:a.test", "/CN=peer", "email:ida@a.test", true),
    ("permitted\\;email:a.test", "/CN=peer/emailAddress=ida@b.test", "DNS:peer", false),
    // It permits the subjects that begin with CN=b.
    (SUBJECT_CONSTRAINT, "/CN=B/O=shop", "DNS:peer", true),
    (SUBJECT_CONSTRAINT, "/CN=peer", "DNS:peer", false),
];
const SUBJECT_CONSTRAINT: &str = "DER:3014a0123010a40e300c310a300806035504030c0162";

fn call(server: &ServerProcess, line: &str) -> String {
    text(&mut RawClient::connect(server.address()), line)
}

/// Asserts for each form that Redis and EagleDB accept its peer in these roles.
fn assert_verdicts(forms: &[(&str, [bool; 2])]) {
    let files = CertificateFiles::new("root; leaves; cp ca.crt first.crt");
    let dir = files.0.path().display();
    let judges = [oracles::redis7(), eagledb_path()].map(|binary| files.start(&binary, "TLSv1.3"));
    let (target, target_port) = files.start(&oracles::redis7(), "TLSv1.3");
    assert_eq!(call(&target, "CONFIG SET tls-auth-clients no"), "OK");
    for (form, expected) in forms {
        files.change(&format!("{FUNCTIONS}{form}; cp peer.crt client.crt; cp peer.key client.key"));
        let identity = format!("tls-cert-file {dir}/peer.crt tls-key-file {dir}/peer.key");
        // Redis reads its files again only if a value changes.
        assert_eq!(call(&target, &format!("CONFIG SET {}", own_identity(&files))), "OK");
        assert_eq!(call(&target, &format!("CONFIG SET {identity}")), "OK", "{form}");
        for (judge, port) in &judges {
            for name in ["first", "ca"] {
                let load = format!("CONFIG SET tls-cluster yes tls-ca-cert-file {dir}/{name}.crt");
                assert_eq!(call(judge, &load), "OK", "{form}\n{}", judge.log());
            }
            assert_eq!(call(judge, "SET key 1"), "OK");
            let migrate = format!("MIGRATE 127.0.0.1 {target_port} key 0 60000 REPLACE");
            let verdict = [files.is_served(*port), call(judge, &migrate) == "OK"];
            assert_eq!(verdict, *expected, "{form}\n{}", judge.log());
            // Redis would use its connection again.
            call(&target, "CLIENT KILL TYPE normal");
        }
    }
}

fn own_identity(files: &CertificateFiles) -> String {
    let dir = files.0.path().display();
    format!("tls-cert-file {dir}/server.crt tls-key-file {dir}/server.key")
}

#[test]
#[ignore = "needs Redis and openssl"]
fn each_certificate_of_a_chain_limits_the_trust() {
    assert_verdicts(FORMS);
}

#[test]
#[ignore = "needs Redis and openssl"]
fn name_constraints_apply_through_the_ca_file() {
    let forms = Vec::from_iter(NAMES.iter().map(|(constraints, subject, name, _)| {
        format!(
            "top a nameConstraints={constraints}; sub b a
             subject={subject} peer b subjectAltName={name}; trusted a b"
        )
    }));
    let verdicts = forms.iter().zip(NAMES).map(|(form, row)| (&form[..], [row.3; 2]));
    assert_verdicts(&Vec::from_iter(verdicts));
}

#[test]
#[ignore = "needs redis-cli and openssl"]
fn an_intermediate_is_trusted_until_its_expired_root_is_in_the_folder() {
    // Redis would need the root. The log names the certificate at fault. The folder also has the
    // link that `openssl rehash` leaves of a deleted CA.
    let files = CertificateFiles::new(&format!(
        "{FUNCTIONS}root; leaves; top a; sub b a; sign client b FALSE; redate a a 2020; trusted b
         mkdir folder; cp a.crt folder; ln -s deleted.crt folder/1234abcd.0"
    ));
    let (server, port) = files.start(&eagledb_path(), "TLSv1.2");
    assert!(files.is_served(port), "{}", server.log());
    let load = format!("CONFIG SET tls-ca-cert-dir {}/folder", files.0.path().display());
    assert_eq!(call(&server, &load), "OK");
    assert!(!files.is_served(port));
    assert!(server.wait_for_log("the certificate 'a' of issuer 'a' has expired"));
}

#[test]
#[ignore = "needs Redis and openssl"]
fn a_replica_follows_a_redis_with_a_p521_key() {
    // With TLS 1.2, the replica must list the curve. The second primary exchanges keys with it too.
    let files = CertificateFiles::new("curve=P-521; root; leaves");
    let (replica, _) = files.start(&eagledb_path(), "TLSv1.2");
    assert_eq!(call(&replica, "CONFIG SET tls-replication yes"), "OK");
    for groups in ["X25519:P-521", "P-521"] {
        let (path, port) = (files.0.path().join("openssl.conf"), free_port());
        let sections = "openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nGroups=";
        fs::write(&path, [sections, groups].concat()).expect("written");
        let options = format!("{} --repl-diskless-sync-delay 0", files.options(port));
        let variables = [("OPENSSL_CONF", path.to_str().expect("text"))];
        let dir = Arc::new(TempDir::new().expect("a directory"));
        let options = Vec::from_iter(options.split(' '));
        let primary =
            ServerProcess::start_at(&oracles::redis7(), &dir, free_port(), &variables, &options);
        let primary = primary.expect("it starts");
        assert_eq!(call(&primary, &format!("SET groups {groups}")), "OK");
        assert_eq!(call(&replica, &format!("REPLICAOF 127.0.0.1 {port}")), "OK");
        wait_until("the replica has the key", || call(&replica, "GET groups") == groups);
    }
}
