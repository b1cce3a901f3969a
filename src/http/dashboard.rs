//! Serves the dashboard's static files, which are embedded in the binary. The dashboard fetches its data from `/v1/`.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::http::problem::Problem;

const INDEX: &str = include_str!("dashboard/index.html");

/// Forbids external resources, inline scripts and styles, and requests to other origins.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// The name, media type and content of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("page.css", "text/css", include_str!("dashboard/page.css")),
    ("page.js", "text/javascript", include_str!("dashboard/page.js")),
    ("dom.js", "text/javascript", include_str!("dashboard/dom.js")),
    ("notices.js", "text/javascript", include_str!("dashboard/notices.js")),
    ("results.js", "text/javascript", include_str!("dashboard/results.js")),
    ("chart.js", "text/javascript", include_str!("dashboard/chart.js")),
    ("axes.js", "text/javascript", include_str!("dashboard/axes.js")),
    ("history.js", "text/javascript", include_str!("dashboard/history.js")),
    ("problems.js", "text/javascript", include_str!("dashboard/problems.js")),
    ("overview.js", "text/javascript", include_str!("dashboard/overview.js")),
    ("events.js", "text/javascript", include_str!("dashboard/events.js")),
    ("inbox.js", "text/javascript", include_str!("dashboard/inbox.js")),
    ("lists.js", "text/javascript", include_str!("dashboard/lists.js")),
    ("webhooks.js", "text/javascript", include_str!("dashboard/webhooks.js")),
    ("requests.js", "text/javascript", include_str!("dashboard/requests.js")),
    ("captures.js", "text/javascript", include_str!("dashboard/captures.js")),
    ("waiting.js", "text/javascript", include_str!("dashboard/waiting.js")),
    ("counts.js", "text/javascript", include_str!("dashboard/counts.js")),
    ("scope.js", "text/javascript", include_str!("dashboard/scope.js")),
    ("tenants.js", "text/javascript", include_str!("dashboard/tenants.js")),
    ("browse.css", "text/css", include_str!("dashboard/browse.css")),
    ("icon.svg", "image/svg+xml", include_str!("dashboard/icon.svg")),
];

pub(super) async fn index() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    ];
    (headers, INDEX).into_response()
}

pub(super) async fn file(Path(name): Path<String>) -> Response {
    match FILES.iter().find(|(known, ..)| *known == name) {
        Some((_, media, content)) => {
            ([(header::CONTENT_TYPE, format!("{media}; charset=utf-8"))], *content).into_response()
        }
        None => Problem::new(StatusCode::NOT_FOUND, "the dashboard has no such file").into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashboard_uses_no_external_or_inline_resources() {
        for text in FILES.iter().map(|(.., content)| *content).chain([INDEX]) {
            let text = text.replace("http://www.w3.org/2000/svg", "");
            for word in ["http:", "https:", "@import", "url(", "innerHTML", "insertAdjacentHTML", "eval("] {
                assert!(!text.contains(word), "{word}");
            }
        }
        for word in ["style=", "<style", "onclick", "<script>"] {
            assert!(!INDEX.contains(word), "{word}");
        }
        for (name, ..) in FILES {
            let used = INDEX.contains(&format!("/page/{name}"))
                || FILES.iter().any(|(.., c)| c.contains(&format!("./{name}")));
            assert!(used, "{name} is not referenced");
        }
    }
}
