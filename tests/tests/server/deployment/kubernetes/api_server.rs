//! Applies the manifests and the chart to the API server of Kubernetes, which checks immutable
//! fields, pod security and admission policies. It has its own network namespace, and runs no pods.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command},
    sync::Arc,
    thread,
    time::Duration,
};

use eagle_tests::{hosts::VirtualHosts, oracles, wait::wait_for};
use serde_json::json;
use tempfile::TempDir;

use super::{PLAIN_MANIFESTS, chart::all_options, helm_command, manifest_versions, temporary_file};
use crate::deployment::{container::network, output_text};

struct ApiServer {
    hosts: Arc<VirtualHosts>,
    dir: TempDir,
    kubectl: PathBuf,
    helm: PathBuf,
    processes: [Child; 2],
}

impl ApiServer {
    fn start() -> Self {
        let ([etcd, api_server, kubectl], helm) = (oracles::kubernetes_api(), oracles::helm());
        let (hosts, dir) = (network(1), TempDir::new().expect("a folder"));
        let tls = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).expect("a certificate");
        let cluster = json!({"server": "https://127.0.0.1:6443", "certificate-authority": "cert"});
        let config = json!({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "test"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        for (name, text) in [
            ("cert", tls.cert.pem()),
            ("key", tls.signing_key.serialize_pem()),
            ("tokens", "test,test,1\n".to_owned()),
            ("config", config.to_string()),
        ] {
            fs::write(dir.path().join(name), text).expect("written");
        }
        let options = "--etcd-servers=http://127.0.0.1:2379 --advertise-address=192.0.2.1 \
            --tls-cert-file=cert --tls-private-key-file=key --token-auth-file=tokens \
            --service-account-key-file=cert --service-account-signing-key-file=key \
            --service-account-issuer=test --watch-cache=false";
        let log = File::create(dir.path().join("log")).expect("a file");
        let processes =
            [(etcd, "--data-dir=etcd"), (api_server, options)].map(|(path, options)| {
                let mut command = Command::new(path);
                command.args(options.split(' ')).env_clear().current_dir(&dir);
                command.stderr(log.try_clone().expect("a descriptor"));
                hosts.run_on(0, || command.spawn()).expect("it runs")
            });
        let server = Self { hosts, dir, kubectl, helm, processes };
        for command in [
            "get --raw /readyz",
            "label namespace default pod-security.kubernetes.io/warn=restricted",
        ] {
            wait_for(|| {
                thread::sleep(Duration::from_secs(1));
                let log = || fs::read_to_string(server.dir.path().join("log")).expect("text");
                server.kubectl(command).map_err(|error| log() + &error)
            });
        }
        server
    }

    fn run(&self, command: &mut Command) -> Result<String, String> {
        command.env_clear().current_dir(&self.dir);
        command.env("HOME", self.dir.path()).env("KUBECONFIG", "config");
        let output = self.hosts.run_on(0, || command.output()).expect("it runs");
        let text = output_text(&output);
        assert!(!text.contains("PodSecurity"), "{text}");
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn kubectl(&self, arguments: &str) -> Result<String, String> {
        self.run(Command::new(&self.kubectl).args(arguments.split(' ')))
    }

    fn helm(&self, arguments: &str, values: &str) -> Result<String, String> {
        let arguments: Vec<&str> = arguments.split(' ').collect();
        self.run(&mut helm_command(&self.helm, &arguments, &temporary_file(values)))
    }

    fn scale(&self, name: &str, replicas: u32) {
        self.kubectl(&format!("scale statefulset {name} --replicas={replicas}")).expect("scaled");
    }

    fn replicas(&self, name: &str) -> String {
        self.kubectl(&format!("get statefulset {name} -o jsonpath={{.spec.replicas}}")).expect(name)
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn manifests_apply_over_earlier_ones_and_remove_no_nodes() {
    // After scaling up, they are refused. `kubectl scale` still removes pods.
    let server = ApiServer::start();
    for (file, name) in PLAIN_MANIFESTS {
        let apply = format!("apply --filename {file}");
        for version in manifest_versions(file) {
            fs::copy(version, server.dir.path().join(file)).expect("a copy");
            server.kubectl(&apply).expect(file);
        }
        if server.replicas(name) == "1" {
            continue;
        }
        server.scale(name, 8);
        // The API server loads a new policy in the background.
        wait_for(|| server.kubectl(&format!("{apply} --dry-run=server")).map_or(Ok(()), Err));
        let refusal = server.kubectl(&apply).expect_err(file);
        assert!(refusal.contains("set replicas to 8"), "{refusal}");
        assert_eq!(server.replicas(name), "8");
        server.scale(name, 3);
        server.kubectl(&apply).expect(file);
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn helm_upgrades_remove_no_nodes_and_keep_the_mode() {
    // Neither does a rollback with the policy. A new image changes the immutable Job.
    let server = ApiServer::start();
    for mode in ["standalone", "group", "cluster"] {
        let mut values = all_options(mode);
        values["serviceMonitor"]["enabled"] = false.into();
        server.helm(&format!("install {mode}"), &values.to_string()).expect(mode);
    }
    let upgrade = |values: &str| {
        let result = server.helm("upgrade --reuse-values cluster", values);
        result.map(|_| server.replicas("cluster-eagledb"))
    };
    assert_eq!(upgrade("cluster: {primaries: 4}").as_deref(), Ok("8"));
    assert_eq!(upgrade("cluster: {primaries: 3}").as_deref(), Ok("8"));
    server.scale("cluster-eagledb", 10);
    assert_eq!(upgrade("image: {tag: '3'}").as_deref(), Ok("10"));
    server.scale("cluster-eagledb", 6);
    assert_eq!(upgrade("{}").as_deref(), Ok("6"));
    // `kubectl scale` has become a manager of the field.
    let forced = "upgrade --reuse-values --force-conflicts cluster";
    server.helm(forced, "cluster: {primaries: 4}").expect("upgraded");
    assert_eq!(server.replicas("cluster-eagledb"), "8");
    assert!(upgrade("mode: group").expect_err("refused").contains("mode cannot change"));
    let shrink = r#"patch statefulset cluster-eagledb --dry-run=server -p {"spec":{"replicas":6}}"#;
    wait_for(|| server.kubectl(shrink).map_or(Ok(()), Err));
    let rollback = server.run(Command::new(&server.helm).args(["rollback", "cluster"]));
    assert!(rollback.expect_err("refused").contains("set replicas to 8"));
}
