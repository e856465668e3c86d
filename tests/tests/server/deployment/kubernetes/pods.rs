//! Stands in for the controllers, the kubelet and the DNS of Kubernetes.
//!
//! Each pod is a container of the image, with the command, variables, user, volumes and probes of
//! its template. It gets a new address at each start. Names resolve through `/etc/hosts`, where the
//! clients' Service is one of its ready pods. Limits and network policies are not enforced.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{hosts::VirtualHosts, http, wait::TIMEOUT};
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use super::{KubernetesManifest, items, named, number, string};
use crate::deployment::container::{InstalledImage, RunningContainer, network};

pub(super) const PASSWORD: &str = "open 'sesame' $HOME";
/// How many pods a test may start.
const ADDRESSES: usize = 40;

struct RunningPod {
    process: RunningContainer,
    image: InstalledImage,
    template: Json,
}

/// The Kubernetes namespace `test`, with one manifest.
pub(super) struct PodNamespace {
    pub(super) manifest: KubernetesManifest,
    /// The container of an application, which has the certificate and its key in `/tls.pem`.
    pub(super) client: InstalledImage,
    hosts: Arc<VirtualHosts>,
    last_host: usize,
    pods: BTreeMap<usize, RunningPod>,
    claims: TempDir,
    secrets: Json,
    finished_job: Json,
}

impl PodNamespace {
    /// Creates the Secrets, and applies a manifest. Returns `None` without the rights of root.
    pub(super) fn install(manifest: KubernetesManifest) -> Option<Self> {
        let (hosts, name) = (network(ADDRESSES)?, manifest.name());
        let names = [name.to_owned(), format!("*.{name}-nodes.test.svc")];
        let tls = rcgen::generate_simple_self_signed(names).expect("a certificate");
        let (certificate, key) = (tls.cert.pem(), tls.signing_key.serialize_pem());
        let client = InstalledImage::on_host(hosts.clone(), 0);
        client.mount("/tls.pem", &format!("{certificate}{key}"), 0o644);
        let secrets = json!({
            name: {"password": PASSWORD, "secret": "of the nodes"},
            "certificate": {"tls.crt": certificate, "tls.key": key, "ca.crt": certificate},
        });
        let mut namespace = Self {
            manifest,
            client,
            hosts,
            last_host: 0,
            pods: BTreeMap::new(),
            claims: TempDir::new().expect("a folder"),
            secrets,
            finished_job: Json::Null,
        };
        namespace.reconcile();
        Some(namespace)
    }

    pub(super) fn replicas(&self) -> usize {
        number(&self.manifest.object("StatefulSet")["spec"]["replicas"]) as usize
    }

    pub(super) fn host_name(&self, ordinal: usize) -> String {
        let service = string(&self.manifest.object("StatefulSet")["spec"]["serviceName"]);
        format!("{}-{ordinal}.{service}", self.manifest.name())
    }

    /// The volume of a pod.
    pub(super) fn claim(&self, ordinal: usize) -> PathBuf {
        self.claims.path().join(ordinal.to_string())
    }

    /// Starts missing pods and a new Job. Then replaces each outdated pod, from the last to the
    /// first, as soon as all are ready.
    pub(super) fn reconcile(&mut self) {
        for ordinal in 0..self.replicas() {
            if !self.pods.contains_key(&ordinal) {
                self.start(ordinal);
            }
        }
        let job = self.manifest.object("Job").clone();
        if job != self.finished_job {
            let spec = &job["spec"]["template"]["spec"];
            let image = self.create_container(spec, 0);
            self.wait_until("the Job succeeds", |this| {
                let mut process = this.spawn(&image, spec, 0);
                process.wait().success()
            });
            self.finished_job = job;
        }
        self.await_ready();
        for ordinal in (0..self.replicas()).rev() {
            let pod = self.pods.get_mut(&ordinal).expect("a pod");
            if pod.template != *self.manifest.pod_template() {
                assert!(pod.process.stop().success(), "{}", pod.process.log());
                self.kill(ordinal);
                self.start(ordinal);
                self.await_ready();
            }
        }
    }

    /// Removes a pod as the loss of its machine does.
    pub(super) fn kill(&mut self, ordinal: usize) {
        let pod = self.pods.remove(&ordinal).expect("a pod");
        self.hosts.set_connected(pod.image.host, false);
    }

    /// Runs a command in a pod, as `kubectl exec` does.
    pub(super) fn exec(&self, ordinal: usize, words: &[&str]) -> (bool, String) {
        let pod = &self.pods[&ordinal];
        let variables = self.variables(&pod.image, &pod.template["spec"], ordinal);
        pod.image.exec(&borrow_values(&variables), words)
    }

    /// Polls a condition, and keeps the names current. No server may exit meanwhile.
    pub(super) fn wait_until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + 2 * TIMEOUT;
        loop {
            let names = self.hosts_file();
            self.client.mount("/etc/hosts", &names, 0o644);
            for pod in self.pods.values_mut() {
                assert!(!pod.process.has_ended(), "{}", pod.process.log());
                pod.image.mount("/etc/hosts", &names, 0o644);
            }
            if condition(self) {
                return;
            }
            let logs = self.pods.values().map(|pod| pod.process.log() + "\n");
            assert!(Instant::now() < deadline, "not in time: {what}\n{}", logs.collect::<String>());
            thread::sleep(Duration::from_millis(500));
        }
    }

    fn await_ready(&mut self) {
        for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
            self.wait_until(probe, |this| this.pods.values().all(|pod| this.passes(pod, probe)));
        }
    }

    fn passes(&self, pod: &RunningPod, probe: &str) -> bool {
        let request = &pod.template["spec"]["containers"][0][probe]["httpGet"];
        let port = self.manifest.container_port(&request["port"]);
        let address = format!("{}:{port}", self.hosts.address(pod.image.host));
        let get = || http::get(address.parse().expect("an address"), string(&request["path"]));
        self.hosts.run_on(0, get).is_ok_and(|response| response.status == 200)
    }

    fn hosts_file(&self) -> String {
        let address = |pod: &RunningPod| self.hosts.address(pod.image.host);
        let pods = self.pods.iter().map(|(ordinal, pod)| {
            format!("{} {name} {name}.test.svc\n", address(pod), name = self.host_name(*ordinal))
        });
        let ready = self.pods.values().rev().find(|pod| self.passes(pod, "readinessProbe"));
        pods.chain(ready.map(|pod| format!("{} {}\n", address(pod), self.manifest.name())))
            .collect()
    }

    fn start(&mut self, ordinal: usize) {
        let template = self.manifest.pod_template().clone();
        let image = self.create_container(&template["spec"], ordinal);
        let process = self.spawn(&image, &template["spec"], ordinal);
        self.pods.insert(ordinal, RunningPod { process, image, template });
    }

    fn create_container(&mut self, spec: &Json, ordinal: usize) -> InstalledImage {
        self.last_host += 1;
        let mut image = InstalledImage::on_host(self.hosts.clone(), self.last_host);
        let (context, container) = (&spec["securityContext"], &spec["containers"][0]);
        image.user = [number(&context["runAsUser"]), context.get("runAsGroup").map_or(0, number)];
        image.groups.extend(context.get("fsGroup").map(number));
        image.is_read_only = container["securityContext"]["readOnlyRootFilesystem"] == true;
        // As in Kubernetes, the pod's own name resolves only after its start.
        image.mount("/etc/hosts", &self.hosts_file(), 0o644);
        let claim = &self.manifest.object("StatefulSet")["spec"]["volumeClaimTemplates"][0];
        for mount in items(&container["volumeMounts"]) {
            let (name, path) = (string(&mount["name"]), string(&mount["mountPath"]));
            let source = if claim["metadata"]["name"] == name {
                self.claim(ordinal)
            } else if let Some(claim) = named(&spec["volumes"], name).get("persistentVolumeClaim") {
                self.claims.path().join(string(&claim["claimName"]))
            } else {
                image.create_folder(path, 0, 0o755);
                let files = self.files_of(named(&spec["volumes"], name));
                for (file, text) in files.as_object().expect("its source exists") {
                    image.mount(&format!("{path}/{file}"), string(text), 0o644);
                }
                continue;
            };
            fs::create_dir_all(&source).expect("a folder");
            chown(&source, None, image.groups.first().copied()).expect("a group");
            fs::set_permissions(&source, fs::Permissions::from_mode(0o2775)).expect("a mode");
            image.mounts.insert(path.to_owned(), (source, mount["readOnly"] == true));
        }
        image
    }

    fn files_of(&self, volume: &Json) -> &Json {
        let config = self.manifest.object("ConfigMap");
        match volume["configMap"]["name"] == config["metadata"]["name"] {
            true => &config["data"],
            false => &self.secrets[string(&volume["secret"]["secretName"])],
        }
    }

    fn variables<'a>(
        &self,
        image: &InstalledImage,
        spec: &'a Json,
        ordinal: usize,
    ) -> Vec<(&'a str, String)> {
        let fields = json!({
            "metadata.name": format!("{}-{ordinal}", self.manifest.name()),
            "metadata.namespace": "test",
            "metadata.labels['topology.kubernetes.io/zone']": format!("zone-{}", ordinal % 3),
            "spec.nodeName": format!("machine-{ordinal}"),
            "status.podIP": self.hosts.address(image.host),
        });
        let mut variables = Vec::new();
        for variable in items(&spec["containers"][0]["env"]) {
            let value = if let Some(from) = variable.pointer("/valueFrom/secretKeyRef") {
                string(&self.secrets[string(&from["name"])][string(&from["key"])]).to_owned()
            } else if let Some(path) = variable.pointer("/valueFrom/fieldRef/fieldPath") {
                string(&fields[string(path)]).to_owned()
            } else {
                expand(&variable["value"], &variables)
            };
            variables.push((string(&variable["name"]), value));
        }
        variables
    }

    fn spawn(&self, image: &InstalledImage, spec: &Json, ordinal: usize) -> RunningContainer {
        let (container, variables) = (&spec["containers"][0], self.variables(image, spec, ordinal));
        let entry_point = json!([image.entry_point()]);
        let command = container.get("command").unwrap_or(&entry_point);
        let words = items(command).chain(items(&container["args"]));
        let words: Vec<String> = words.map(|word| expand(word, &variables)).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        image.spawn(&borrow_values(&variables), &words, "container.log")
    }
}

/// Replaces each `$(NAME)` of a known variable.
fn expand(text: &Json, variables: &[(&str, String)]) -> String {
    let text = string(text).to_owned();
    variables.iter().fold(text, |text, (name, value)| text.replace(&format!("$({name})"), value))
}

fn borrow_values<'a>(variables: &'a [(&str, String)]) -> Vec<(&'a str, &'a str)> {
    variables.iter().map(|(name, value)| (*name, &**value)).collect()
}
