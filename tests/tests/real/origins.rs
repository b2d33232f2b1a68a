//! Web pages of other origins, in a real browser.

use std::path::Path;

use quorate_tests::{
    CheckOutput as _, Lab, Process, SETTLE_TIMEOUT, eventually, exchange, with_user,
};

/// Shows the status of a driver's request with and without a token, or that the browser withheld it.
const PAGE: &str = r#"<body><script>
for (const token of ["TOKEN", "wrong"]) {
  const request = new XMLHttpRequest();
  request.open("POST", "http://NODE/db/demo/v2/pipeline", false);
  request.setRequestHeader("authorization", "Bearer " + token);
  request.setRequestHeader("content-type", "application/json");
  try { request.send('{"requests": [{"type": "execute", "stmt": {"sql": "SELECT 1"}}]}'); } catch {}
  document.body.append("[" + (request.status || "withheld") + "]");
}
</script>"#;

#[test]
fn only_the_pages_of_allowed_origins_get_responses() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 2);
    let _ = lab.file(
        "index.html",
        &PAGE.replace("TOKEN", &token).replace("NODE", &nodes[1].http().unwrap()),
    );
    let mut server = lab.program_command(1, Path::new("python3"));
    server
        .args(["-m", "http.server", "--bind", "127.0.0.1", "8000", "--directory"])
        .arg(lab.path(""));
    let _server = Process::spawn_logged(&mut server, &lab.path("pages.log"));
    eventually("the page is served", SETTLE_TIMEOUT, || {
        lab.inside(1, || exchange("127.0.0.1:8000", "GET", "/", "", ""))
    });
    let profile = format!("--user-data-dir={}", lab.path_string("browser"));
    // The system tests run as root, for whom Chromium has no sandbox.
    let open = |url| {
        lab.run_program(
            1,
            Path::new("chromium"),
            &["--headless", "--no-sandbox", "--disable-gpu", &profile, "--dump-dom", url],
        )
    };

    for invalid in ["http://127.0.0.1:8000/", "https://a.example:99999"] {
        nodes[0].run(&["origins", "set", invalid]).assert(1, &["is not an origin"]);
    }
    nodes[0].run_ok(&["origins", "set", "http://127.0.0.1:8000", "https://a.example:0443"]);
    assert_eq!(nodes[1].run_ok(&["origins", "list"]), "http://127.0.0.1:8000\nhttps://a.example\n");
    open("http://127.0.0.1:8000").assert(0, &["[200][401]"]);
    open("http://localhost:8000").assert(0, &["[withheld][withheld]"]);
}
