//! `GET /` and `/console/{file}`: the web console's static files, from `server/service/console`.
//!
//! They contain no data, so they need no credentials. The page gets everything through the API,
//! with a token that the user enters.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::web::error_response;

/// Allows only the console's own files, and no conversion of strings into markup or code.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($directory:literal $name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../../console/", $directory, $name)))),*]
    };
}

/// The name and content of each file.
const FILES: &[(&str, &str)] = embed![
    "" "index.html",
    "" "icon.svg",
    "" "style.css",
    "" "activity.js",
    "" "admin.js",
    "" "api.js",
    "" "backups.js",
    "" "changes.js",
    "" "charts.js",
    "" "chooser.js",
    "" "cluster.js",
    "" "databases.js",
    "" "dialog.js",
    "" "dom.js",
    "" "editor.js",
    "" "main.js",
    "" "sql.js",
    "" "tenant.js",
    "" "undo.js",
    "" "users.js",
    "vendor/" "codemirror.min.js",
    "vendor/" "codemirror.LICENSE",
    "vendor/" "uPlot.iife.min.js",
    "vendor/" "uPlot.min.css",
    "vendor/" "uPlot.LICENSE",
];

pub(crate) async fn index() -> Response {
    file(Path("index.html".to_owned())).await
}

pub(crate) async fn file(Path(name): Path<String>) -> Response {
    let Some((_, content)) = FILES.iter().find(|(known, _)| *known == name) else {
        return error_response(StatusCode::NOT_FOUND, "no such file; the console is at /");
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // An upgraded node must not be shown with the scripts of its previous release.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, *content).into_response()
}
