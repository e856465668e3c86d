//! Checks the Helm chart, and the manifests that are generated from it.
//!
//! | module | contents |
//! | --- | --- |
//! | `api_server` | applies them to a real API server, which runs no pods |
//! | `chart` | lints, schemas, and what the values render |
//! | `roles` | the script of the Job that forms a cluster |
//!
//! `tests/deployments/chart.sh` runs their pods.

mod api_server;
mod chart;
mod roles;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use eagle_tests::oracles;
use serde_json::Value as Json;
use tempfile::NamedTempFile;

use super::{container_script, deploy, stdout_of};

/// The file of each plain manifest, and the name of its objects.
const PLAIN_MANIFESTS: [(&str, &str); 3] = [
    ("eagledb.yaml", "eagledb"),
    ("failover-group.yaml", "eagledb-group"),
    ("cluster.yaml", "eagledb-cluster"),
];

/// The paths of an earlier and of the current version of a plain manifest.
fn manifest_versions(file: &str) -> [PathBuf; 2] {
    ["../tests/fixtures/earlier-manifests", "kubernetes"].map(|dir| deploy().join(dir).join(file))
}

fn temporary_file(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().expect("a file");
    fs::write(&file, text).expect("written");
    file
}

/// The items of a list, which may be absent.
fn items(list: &Json) -> impl Iterator<Item = &Json> {
    list.as_array().into_iter().flatten()
}

#[track_caller]
fn string(value: &Json) -> &str {
    value.as_str().expect("a string")
}

fn number(value: &Json) -> u32 {
    value.as_u64().expect("a number").try_into().expect("a small one")
}

fn named<'a>(list: &'a Json, name: &str) -> &'a Json {
    items(list).find(|item| item["name"] == name).unwrap_or_else(|| panic!("no {name}: {list}"))
}

/// A command of Helm that takes the chart and a file of values.
fn helm_command(helm: &Path, arguments: &[&str], values: &NamedTempFile) -> Command {
    let mut command = Command::new(helm);
    command.args(arguments).arg(deploy().join("helm")).arg("--values").arg(values.path());
    command
}

/// The objects of a manifest.
struct KubernetesManifest(Vec<Json>);

impl KubernetesManifest {
    /// Reads a file, and checks it against the schemas of a version of Kubernetes, if one is given.
    fn read(path: &Path, version: Option<&str>) -> Self {
        let objects = stdout_of(container_script("manifests.py").arg(path).args(version));
        Self(serde_json::from_str(&objects).expect("JSON"))
    }

    /// Renders the release `shop`.
    fn render(values: &Json, version: Option<&str>) -> Self {
        let values = temporary_file(&values.to_string());
        let arguments = ["template", "--kube-version", version.unwrap_or("1.35"), "shop"];
        let text = stdout_of(&mut helm_command(&oracles::helm(), &arguments, &values));
        Self::read(temporary_file(&text).path(), version)
    }

    /// The first object of a kind, or null.
    fn object(&self, kind: &str) -> &Json {
        self.0.iter().find(|object| object["kind"] == kind).unwrap_or(&Json::Null)
    }

    fn config(&self) -> &str {
        string(&self.object("ConfigMap")["data"]["eagledb.conf"])
    }

    fn pod_template(&self) -> &Json {
        &self.object("StatefulSet")["spec"]["template"]
    }

    fn container(&self) -> &Json {
        &self.pod_template()["spec"]["containers"][0]
    }

    fn container_port(&self, name: &Json) -> u32 {
        number(&named(&self.container()["ports"], string(name))["containerPort"])
    }

    /// The port of a pod to which a port of the clients' Service leads.
    fn target_port(&self, port: u32) -> u32 {
        let mut ports = items(&self.object("Service")["spec"]["ports"]);
        self.container_port(&ports.find(|it| it["port"] == port).expect("a port")["targetPort"])
    }
}
