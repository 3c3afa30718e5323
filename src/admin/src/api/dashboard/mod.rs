//! The web dashboard: static files, embedded in the binary. The entry point is `assets/app.js`.

use super::privacy::WithoutMessages;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};

/// The Content Security Policy, which allows only the daemon's own files and API. Trusted Types
/// make the browser reject `innerHTML` and similar sinks.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'";

/// An embedded file.
struct Asset {
    /// The path of its URL.
    path: &'static str,
    media_type: &'static str,
    content: &'static str,
}

/// Embeds a file from `assets/`. The media type defaults to JavaScript.
macro_rules! asset {
    ($name:literal, $media_type:literal) => {
        Asset {
            path: concat!("/assets/", $name),
            media_type: $media_type,
            content: include_str!(concat!("assets/", $name)),
        }
    };
    ($script:literal) => {
        asset!($script, "text/javascript; charset=utf-8")
    };
}

const ASSETS: &[Asset] = &[
    Asset {
        path: "/",
        media_type: "text/html; charset=utf-8",
        content: include_str!("index.html"),
    },
    asset!("icon.svg", "image/svg+xml"),
    asset!("style.css", "text/css; charset=utf-8"),
    asset!("api.js"),
    asset!("app.js"),
    asset!("commands.js"),
    asset!("configuration.js"),
    asset!("details.js"),
    asset!("dialog.js"),
    asset!("dom.js"),
    asset!("events.js"),
    asset!("format.js"),
    asset!("live.js"),
    asset!("nodes.js"),
    asset!("overview.js"),
    asset!("placement.js"),
    asset!("problems.js"),
    asset!("resource.js"),
    asset!("route.js"),
    asset!("services.js"),
    asset!("stream.js"),
    asset!("timeline.js"),
    asset!("token.js"),
    asset!("trackers.js"),
    asset!("traffic.js"),
    asset!("vips.js"),
    asset!("widgets.js"),
];

/// Serves `/` and `/assets/*`.
pub(super) fn routes() -> Router {
    let mut router = Router::new();
    for asset in ASSETS {
        router = router.route(asset.path, get(async move || respond(asset)));
    }

    router
}

fn respond(asset: &'static Asset) -> Response {
    let headers = [
        (CONTENT_TYPE, asset.media_type),
        (CONTENT_SECURITY_POLICY, POLICY),
    ];
    // The scripts contain the marks of private text, because they remove those.
    (Extension(WithoutMessages), headers, asset.content).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::privacy::hide_private_text;
    use axum::body::to_bytes;
    use regex::Regex;
    use std::collections::BTreeSet;

    #[tokio::test]
    async fn anonymous_client_gets_each_asset_unchanged() {
        for asset in ASSETS {
            let body = hide_private_text(respond(asset)).await.into_body();
            let body = to_bytes(body, usize::MAX).await.unwrap();
            assert!(body == asset.content, "{} was changed", asset.path);
        }
    }

    #[test]
    fn served_assets_are_exactly_those_referenced() {
        let reference = Regex::new(r#""(?:\./|assets/)([^"]+)""#).unwrap();
        let captures = ASSETS
            .iter()
            .flat_map(|asset| reference.captures_iter(asset.content));
        let referenced: BTreeSet<_> = captures
            .map(|capture| capture.extract::<1>().1[0])
            .collect();
        let served: BTreeSet<_> = ASSETS
            .iter()
            .filter_map(|asset| asset.path.strip_prefix("/assets/"))
            .collect();
        assert_eq!(served, referenced);
    }
}
