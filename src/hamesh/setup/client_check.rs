//! Turns the URL of `--client-check` into an entry of `client_check`.

use hyper::Uri;
use std::net::IpAddr;
use std::str::FromStr;
use toml::Value;

const USAGE: &str = "expected a URL such as http://10.0.0.100/health, https://www.example.com/ or \
                     tcp://10.0.0.100:3306";

/// A validated `http`, `https` or `tcp` URL.
#[derive(Clone, Debug)]
pub struct CheckUrl {
    scheme: &'static str,
    host: String,
    port: u16,
    /// The path and the query.
    path: String,
}

impl FromStr for CheckUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let url: Uri = text.parse().map_err(|_| USAGE)?;
        let (scheme, default_port) = match url.scheme_str() {
            Some("http") => ("http", Some(80)),
            Some("https") => ("https", Some(443)),
            Some("tcp") => ("tcp", None),
            Some(_) | None => return Err(USAGE),
        };

        let authority = url.authority().ok_or(USAGE)?;
        if authority.as_str().contains('@') {
            return Err("a client check sends no user name or password");
        }
        let has_port = authority.as_str() != authority.host();
        let port = if has_port {
            authority.port_u16()
        } else {
            default_port
        };

        let query = url.query().map(|query| format!("?{query}"));
        Ok(Self {
            scheme,
            host: authority.host().to_owned(),
            port: port.filter(|port| *port != 0).ok_or(USAGE)?,
            path: url.path().to_owned() + &query.unwrap_or_default(),
        })
    }
}

impl CheckUrl {
    /// The VIP to check. `None` if the URL has a name, which is only sent to the server.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.trim_matches(['[', ']']).parse().ok()
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the entry for a group with `vips`, unless the URL has the address of another group.
    pub fn to_toml(&self, vips: &[IpAddr]) -> Option<String> {
        let path = Value::from(self.path.as_str());
        let host = Value::from(self.host.as_str());
        let method = match self.address() {
            _ if self.scheme == "tcp" => "{}".to_owned(),
            Some(_) => format!("{{ path = {path} }}"),
            None => format!("{{ path = {path}, host = {host} }}"),
        };

        let address = match self.address() {
            Some(address) if !vips.contains(&address) => return None,
            Some(address) if address != vips[0] => format!(", address = \"{address}\""),
            Some(_) | None => String::new(),
        };
        let Self { scheme, port, .. } = self;
        Some(format!("{{ {scheme} = {method}{address}, port = {port} }}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(url: &str) -> Result<Option<String>, &'static str> {
        let vips = ["10.0.0.1", "fd00::2"].map(|vip| vip.parse().unwrap());
        url.parse().map(|url: CheckUrl| url.to_toml(&vips))
    }

    #[test]
    fn url_becomes_a_check_of_its_vip() {
        for (url, expected) in [
            ("http://10.0.0.1", r#"{ http = { path = "/" }, port = 80 }"#),
            (
                "https://shop.example:8443/up?full=1",
                r#"{ https = { path = "/up?full=1", host = "shop.example" }, port = 8443 }"#,
            ),
            (
                "tcp://[fd00::2]:3306",
                r#"{ tcp = {}, address = "fd00::2", port = 3306 }"#,
            ),
        ] {
            assert_eq!(convert(url), Ok(Some(expected.to_owned())));
        }
        assert_eq!(convert("http://10.0.0.9/"), Ok(None));
    }

    #[test]
    fn unusable_url_is_rejected() {
        for url in [
            "10.0.0.1:80",
            "ftp://10.0.0.1/",
            "tcp://10.0.0.1",
            "http://10.0.0.1:99999/",
            "http://admin:secret@10.0.0.1/",
        ] {
            assert!(convert(url).is_err(), "{url}");
        }
    }
}
