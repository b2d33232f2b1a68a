//! A guestbook that carries its own database. Start three copies, each in its own terminal:
//!
//! ```sh
//! cargo run --example guestbook -- /tmp/a    # then /tmp/b and /tmp/c
//! ```
//!
//! They find each other and form a cluster. Type a line into any of them to add an entry. Kill one, and the
//! other two continue with all entries. Ctrl-D stops a copy gracefully.

use std::error::Error;

use quorate_service::client::Client;
use quorate_service::{Listen, Node, Settings};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let data = std::env::args_os().nth(1).ok_or("usage: guestbook DATA_DIRECTORY")?;
    let mut settings = Settings::new(data);
    settings.group = Some("guestbook".to_owned());
    settings.expect = Some(3);
    // Only this program uses the database.
    (settings.http, settings.client) = (Some(Listen::Off), Some(Listen::Off));
    let node = Node::start(settings).await?;

    println!("waiting for the other copies");
    node.create_database("guestbook").await?;
    let client = node.client("guestbook").await?;
    client.execute("CREATE TABLE IF NOT EXISTS entries (text TEXT NOT NULL)", ()).await?;
    tokio::spawn(report_servers(client.clone()));
    println!("ready");

    // The main task has a thread of its own, so it may block.
    for line in std::io::stdin().lines() {
        client.execute("INSERT INTO entries VALUES (?)", (line?,)).await?;
        let all = "SELECT group_concat(text, ', ' ORDER BY rowid) FROM entries";
        println!("entries: {}", client.fetch_one::<(String,)>(all, ()).await?.0);
    }
    Ok(node.stop().await?)
}

/// Prints the number of servers that are online whenever it changes.
async fn report_servers(client: Client) {
    let (mut view, mut reported) = (client.watch(), 0);
    loop {
        let online =
            view.borrow_and_update().layout.servers.iter().filter(|it| it.is_online).count();
        if std::mem::replace(&mut reported, online) != online {
            println!("servers online: {online}");
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}
