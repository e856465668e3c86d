//! Tests the forms of certificate files that `openssl` makes, with Redis as the judge.
//!
//! A form is a shell script that changes the files `ca.crt`, `server.*` and `client.*`. The client
//! trusts only `root.crt`.

use std::{path::Path, process::Command};

use eagle_tests::{
    oracles,
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
};
use tempfile::TempDir;

use super::{VERSION_1, run};

/// Both `root` and `sign NAME ISSUER IS_CA` take further options of `openssl req`.
const FUNCTIONS: &str = r#"
new() {
  name=$1; shift
  openssl req -x509 -config /dev/null -nodes -subj /CN=$name -keyout $name.key -out $name.crt \
    -newkey ec -pkeyopt ec_paramgen_curve:${curve:-P-256} "$@"
}
root() { new ca -addext basicConstraints=CA:TRUE "$@"; cp ca.crt root.crt; }
sign() { new $1 -CA $2.crt -CAkey $2.key -addext basicConstraints=CA:$3 "${@:4}"; }
leaves() { sign server ca FALSE "$@"; sign client ca FALSE "$@"; }
trust() { openssl x509 -in $1.crt -trustout "${@:2}" >trusted; mv trusted $1.crt; }
"#;

const ACCEPTED: &[&str] = &[
    // Two intermediates, between others with the same name.
    "root; sign upper ca TRUE; sign lower upper TRUE -days 99; cat lower.crt upper.crt >>ca.crt
     sign lower upper TRUE; sign server lower FALSE; sign client lower FALSE; cat lower.crt >>ca.crt
     sign lower upper TRUE -days 99; cat lower.crt >>ca.crt",
    "root; leaves; trust ca -addtrust clientAuth -addreject emailProtection -setalias name
     trust server -addtrust serverAuth",
    r"root; leaves; sed -i '1s/^/\xef\xbb\xbf/; s/$/\r/' ca.crt server.crt server.key",
    "curve=P-521; root; leaves",
    "curve=P-521; root; leaves -sha512; openssl ec -in server.key -out sec1; mv sec1 server.key",
    // The client's chain has the other pairs of curve and digest that ring lacks.
    "curve=P-521 root; leaves; curve=P-384 sign upper ca TRUE -sha384; sign lower upper TRUE -sha512
     sign client lower FALSE -sha512; cat lower.crt upper.crt >>client.crt",
];

const REFUSED: &[&str] = &[
    // Another CA with the same name has signed the client's certificate.
    "curve=P-521; root; leaves; root; sign server ca FALSE",
    "root; leaves -sha512; root; sign server ca FALSE",
    "root; leaves; trust ca -addreject clientAuth; new other; cat other.crt >>ca.crt",
    "root; leaves; trust ca -addtrust serverAuth; new other; cat other.crt >>ca.crt",
    "root; leaves; sign lower ca TRUE; sign client lower FALSE; cat lower.crt >>client.crt
     trust lower -addreject anyExtendedKeyUsage; cat lower.crt >>ca.crt",
    "root; leaves; sign lower ca TRUE; sign client lower FALSE; trust ca -addreject clientAuth
     new other; cat lower.crt other.crt >>ca.crt",
    // A pinned certificate is no CA.
    "root; leaves; sign pinned ca FALSE; sign client pinned FALSE; cat pinned.crt >>ca.crt",
];

pub(super) struct CertificateFiles(pub(super) TempDir);

impl CertificateFiles {
    pub(super) fn new(form: &str) -> Self {
        let files = Self(TempDir::new().expect("a directory"));
        files.change(form);
        files
    }

    pub(super) fn change(&self, script: &str) {
        run(Command::new("bash").arg("-ec").arg([FUNCTIONS, script].concat()).current_dir(&self.0));
    }

    pub(super) fn options(&self, port: u16) -> String {
        let dir = self.0.path().display();
        format!(
            "--tls-port {port} --tls-cert-file {dir}/server.crt --tls-key-file {dir}/server.key \
             --tls-ca-cert-file {dir}/ca.crt"
        )
    }

    pub(super) fn start(&self, binary: &Path, protocol: &str) -> (ServerProcess, u16) {
        let port = free_port();
        let own = if binary == eagledb_path() { " --pool none --shards 1" } else { "" };
        let options = format!("{} --tls-protocols {protocol}{own}", self.options(port));
        (ServerProcess::start(binary, &Vec::from_iter(options.split(' '))), port)
    }

    pub(super) fn is_served(&self, port: u16) -> bool {
        let line =
            format!("-p {port} --tls --cacert root.crt --cert client.crt --key client.key PING");
        let output = Command::new("redis-cli").args(line.split(' ')).current_dir(&self.0).output();
        output.expect("it runs").stdout == b"PONG\n"
    }

    /// What `doctor` says about the client's certificate.
    fn diagnosis(&self) -> String {
        let (dir, options) = (self.0.path().display(), self.options(free_port()));
        let line =
            format!("doctor --pool none --dir {dir} --tls-client-cert-file client.crt {options}");
        run_eagledb(&Vec::from_iter(line.split(' '))).1
    }
}

#[test]
#[ignore = "needs Redis and openssl"]
fn certificate_files_mean_the_same_as_in_redis() {
    let (redis, eagledb) = (oracles::redis7(), eagledb_path());
    for form in [ACCEPTED, REFUSED].concat() {
        let files = CertificateFiles::new(form);
        for (binary, protocol) in
            [(&redis, "TLSv1.3"), (&eagledb, "TLSv1.3"), (&eagledb, "TLSv1.2")]
        {
            let (server, port) = files.start(binary, protocol);
            let is_served = files.is_served(port);
            assert_eq!(is_served, ACCEPTED.contains(&form), "{protocol} {form}\n{}", server.log());
        }
    }
}

#[test]
#[ignore = "needs redis-cli and openssl"]
fn the_command_in_the_log_repairs_a_refused_certificate() {
    for (form, reason) in [
        ("sign client ca TRUE", "has CA:TRUE"),
        ("sign client ca FALSE -sha224", "or one in its chain has an unsupported signature"),
    ] {
        let files = CertificateFiles::new(&format!("root; leaves; {form}"));
        let (server, port) = files.start(&eagledb_path(), "TLSv1.3");
        let problem = format!("the certificate 'client' of issuer 'ca' {reason}");
        assert!(!files.is_served(port) && server.wait_for_log(&problem), "{}", server.log());
        let (log, diagnosis) = (server.log(), files.diagnosis());
        let command = log.split(&problem).nth(1).and_then(|rest| rest.split('`').nth(1));
        let command = command.expect("a remedy");
        assert!(diagnosis.contains(&problem) && diagnosis.contains(command), "{diagnosis}");
        files.change("cp client.crt old.crt; cp client.key old.key");
        files.change(&format!("{command}; mv new.crt client.crt"));
        assert!(files.is_served(port), "{}", server.log());
    }
}

#[test]
#[ignore = "needs openssl"]
fn doctor_names_unsupported_certificates_and_keys() {
    let version_1 = format!("echo '{VERSION_1}' >client.crt");
    for (form, problem) in [
        (version_1.as_str(), "'v1' of issuer 'v1' is not of X.509 version 3"),
        ("curve=secp256k1 root", "the CA 'ca' has an unsupported key type"),
        ("curve=secp256k1 leaves", "server.key' cannot be used"),
    ] {
        let diagnosis = CertificateFiles::new(&format!("root; leaves; {form}")).diagnosis();
        assert!(diagnosis.contains(problem) && diagnosis.contains("openssl "), "{diagnosis}");
    }
}
