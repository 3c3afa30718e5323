//! `hamesh static-pod`: prints the manifest that gives a Kubernetes control plane its VIP.

use super::exit::Failure;
use super::joining::drafts::parse_vip;
use crate::setup::host::Overrides;
use anyhow::ensure;
use hamesh_model::text::escape_controls;
use ipnet::IpNet;
use std::path::PathBuf;

/// The name under which `deploy/package/build` saves the image.
const DEFAULT_IMAGE: &str = concat!("localhost/hamesh:", env!("CARGO_PKG_VERSION"));
/// The directory of the host that the pod reads a token file from.
const CONFIG_DIRECTORY: &str = "/etc/hamesh";

#[derive(clap::Args)]
#[command(after_help = "Examples:
  hamesh static-pod --vip 192.0.2.10/24 > /etc/kubernetes/manifests/hamesh.yaml
  hamesh static-pod --vip 192.0.2.10/24 --vip 2001:db8::10/64
  hamesh static-pod --token-file /etc/hamesh/token > /etc/kubernetes/manifests/hamesh.yaml")]
#[command(group = clap::ArgGroup::new("start").required(true))]
pub struct StaticPodArgs {
    /// On the first node: create a cluster for this address of the API. May be repeated.
    #[arg(long = "vip", value_name = "IP/PREFIX", value_parser = parse_vip, group = "start")]
    vips: Vec<IpNet>,
    /// The port of the API servers.
    #[arg(long, default_value_t = 6443, conflicts_with = "token_file")]
    port: u16,
    /// On the other nodes: join with the token in this file, which must be in /etc/hamesh.
    #[arg(long, value_name = "FILE", group = "start")]
    token_file: Option<PathBuf>,
    /// The container image.
    #[arg(long, default_value = DEFAULT_IMAGE)]
    image: String,
    #[command(flatten)]
    overrides: Overrides,
}

impl StaticPodArgs {
    pub fn run(self) -> Result<(), Failure> {
        if let Some(file) = &self.token_file
            && !file.starts_with(CONFIG_DIRECTORY)
        {
            let file = file.display();
            return Err(
                format!("the pod cannot read {file}. Move it to {CONFIG_DIRECTORY}").into(),
            );
        }

        print!("{}", render_manifest(&self.image, &self.arguments())?);
        Ok(())
    }

    /// The command line of the container.
    fn arguments(&self) -> Vec<String> {
        let Overrides {
            node_name,
            address,
            interface,
            rack,
        } = self.overrides.clone();
        let is_first_node = !self.vips.is_empty();
        let options = [
            (
                "kubernetes-port",
                is_first_node.then(|| self.port.to_string()),
            ),
            (
                "token-file",
                self.token_file
                    .as_ref()
                    .map(|file| file.display().to_string()),
            ),
            ("node-name", node_name),
            ("address", address.map(|address| address.to_string())),
            ("interface", interface),
            ("rack", rack),
        ];

        let mut arguments = vec!["run".to_owned()];
        arguments.extend(self.vips.iter().map(|vip| format!("--vip={vip}")));
        for (option, value) in options {
            if let Some(value) = value {
                arguments.push(format!("--{option}={value}"));
            }
        }
        arguments
    }
}

/// Returns the manifest of a pod that runs `image` with `arguments`.
fn render_manifest(image: &str, arguments: &[String]) -> anyhow::Result<String> {
    for text in arguments.iter().map(String::as_str).chain([image]) {
        ensure!(
            !text.contains(char::is_control),
            "`{}` contains a control character. Remove it",
            escape_controls(text)
        );
    }

    // Kubernetes expands `$(NAME)` in an argument, and turns `$$` into `$`.
    let arguments: Vec<_> = arguments
        .iter()
        .map(|text| text.replace('$', "$$"))
        .collect();

    // Without control characters, JSON is valid YAML.
    Ok(format!(
        include_str!("static_pod.yaml"),
        image = serde_json::to_string(image)?,
        arguments = serde_json::to_string(&arguments)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_and_variables_in_options_stay_text() {
        let arguments = ["--rack={image} $(A)".to_owned()];
        let manifest = render_manifest("x:$ARGS{arguments}", &arguments).unwrap();
        assert!(
            manifest.contains(" image: \"x:$ARGS{arguments}\"\n"),
            "{manifest}"
        );
        assert!(
            manifest.contains(" args: [\"--rack={image} $$(A)\"]\n"),
            "{manifest}"
        );
    }

    #[test]
    fn control_character_in_an_option_is_refused() {
        let error = render_manifest("x\x7f", &[]).unwrap_err().to_string();
        assert!(error.starts_with(r"`x\u{7f}` contains"), "{error}");
    }
}
