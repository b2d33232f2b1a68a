//! Interactive transactions of the native client are atomic and applied at most once.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_client::{Client, Error, ReadConsistency};
use quorate_node::sql::RequestError;
use quorate_tests::{
    Lab, Running, SETTLE_TIMEOUT, connect, eventually, under_load, url, with_user,
};

/// Increments the counter in a read-modify-write transaction. Returns false if the transaction is
/// known not to have been applied.
async fn increment(client: &Client) -> Result<bool, Error> {
    let is_not_applied = |error: &Error| {
        matches!(error, Error::Shard(RequestError::TransactionLost { .. }) | Error::TimedOut { .. })
    };
    let attempt = async {
        let mut transaction = client.begin().await?;
        let sql = "SELECT number FROM t WHERE id = ?";
        let (count,) = transaction.fetch_one::<(i64,)>(sql, (1,)).await?;
        transaction.execute("UPDATE t SET number = ? WHERE id = ?", (count + 1, 1)).await?;
        transaction.commit().await
    };
    match attempt.await {
        Ok(_) => Ok(true),
        Err(error) if is_not_applied(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

#[test]
fn transaction_reads_its_own_writes_and_commits_or_rolls_back_atomically() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    lab.run_async(1, async || {
        let client = connect(&url).await;
        let mut transaction = client.begin().await.unwrap();
        let result = transaction.execute("INSERT INTO t VALUES (1, 0, 7)", ()).await.unwrap();
        assert_eq!((result.rows_affected(), result.last_insert_rowid()), (1, Some(1)));
        let error = transaction.execute("INSERT INTO t VALUES (1, 0, 7)", ()).await.unwrap_err();
        assert!(matches!(&error, Error::Sql(_)), "{error}");
        let seen = transaction.fetch::<(i64, i64)>("SELECT id, number FROM t", ()).await.unwrap();
        assert_eq!(seen, [(1, 7)]);
        let elsewhere = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap();
        assert_eq!(elsewhere, (0,), "uncommitted rows must not be visible");
        let result = transaction.commit().await.unwrap();
        let after = client.fetch_one::<(i64,)>("SELECT number FROM t", ()).await.unwrap();
        assert_eq!(after, (7,));
        assert!(result.lsn > 0);

        let mut rolled_back = client.begin().await.unwrap();
        rolled_back.execute("DELETE FROM t", ()).await.unwrap();
        rolled_back.rollback().await.unwrap();
        // A dropped transaction is rolled back and does not block other writers for long.
        let mut dropped = client.begin().await.unwrap();
        dropped.execute("DELETE FROM t", ()).await.unwrap();
        drop(dropped);
        let started = Instant::now();
        let count = client.execute("UPDATE t SET writer = 1", ()).await.unwrap().rows_affected();
        assert_eq!(count, 1);
        println!("the first write after a dropped transaction took {:?}", started.elapsed());

        // The owner aborts an idle transaction that blocks a writer, and reports why.
        let (idle, error) = loop {
            let mut idle = client.begin().await.unwrap();
            idle.execute("DELETE FROM t", ()).await.unwrap();
            client.execute("UPDATE t SET writer = 2", ()).await.unwrap();
            let error = idle.execute("DELETE FROM t", ()).await.unwrap_err().to_string();
            // Retry if a stall of the machine caused an election in the meantime.
            if !error.contains("the shard's owner changed") {
                break (idle, error);
            }
        };
        assert!(error.contains("reached the idle limit"), "{error}");
        let error = idle.commit().await.unwrap_err();
        assert!(matches!(error, Error::Shard(RequestError::TransactionLost { .. })), "{error}");
        assert_eq!(client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap(), (1,));
    });
}

#[test]
fn counter_transactions_apply_exactly_once_while_nodes_are_killed() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let seeds = url(&nodes, &format!("token={token}"));
    let (committed, lost) = (Mutex::new(0), Mutex::new(0));
    lab.run_async(1, async || {
        let client = connect(&seeds).await;
        client.execute("INSERT INTO t VALUES (1, 0, 0)", ()).await.unwrap();
    });
    let count = |_, running: Running<'_>| {
        lab.run_async(1, async || {
            let client = connect(&seeds).await.timeout(Duration::from_secs(20));
            while running() {
                match increment(&client).await {
                    Ok(true) => *committed.lock().unwrap() += 1,
                    Ok(false) => *lost.lock().unwrap() += 1,
                    Err(error) => panic!("{error}"),
                }
            }
        })
    };
    under_load(4, count, || {
        for round in 0..4 {
            std::thread::sleep(Duration::from_millis(1500));
            let index = round % nodes.len();
            nodes[index].kill();
            std::thread::sleep(Duration::from_millis(700));
            nodes[index].start();
            eventually("all nodes are online again", SETTLE_TIMEOUT, || {
                let view = nodes[(index + 1) % 3].view()?;
                let online = view.servers.iter().filter(|s| s.status == "ONLINE").count();
                if online == 3 { Ok(()) } else { Err(format!("{online} are ONLINE")) }
            });
        }
        eventually("more than 100 transactions commit", 2 * SETTLE_TIMEOUT, || {
            let committed = *committed.lock().unwrap();
            if committed > 100 { Ok(()) } else { Err(committed.to_string()) }
        });
    });
    let (committed, lost) = (committed.into_inner().unwrap(), lost.into_inner().unwrap());
    println!("{committed} transactions committed and {lost} reported as lost, with 4 kills");
    let count = lab.run_async(1, async || {
        // A new client has no consistency token, so it needs a linearizable read to see every
        // commit.
        let client = connect(&seeds).await.read_consistency(ReadConsistency::Linearizable);
        client.fetch_one::<(i64,)>("SELECT number FROM t", ()).await.unwrap().0
    });
    assert_eq!(count, committed, "each committed transaction must count exactly once");
    assert!(committed > 100, "only {committed} transactions committed");
}

#[test]
fn clients_that_vanish_while_they_wait_for_the_lock_never_get_it() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    lab.run_async(1, async || {
        let client = connect(&url).await.timeout(Duration::from_secs(30));
        let holder = client.begin().await.unwrap();
        // Its runtime ends with it, so it closes the connection without a word. Each of these
        // transactions would hold the lock for 5 s.
        let vanish = async || {
            let client = connect(&url).await.timeout(Duration::from_secs(600));
            let mut begins = Box::pin(join_all((0..20).map(|_| client.begin())));
            tokio::time::timeout(Duration::from_millis(500), &mut begins).await.unwrap_err();
            std::mem::forget(begins);
        };
        std::thread::scope(|scope| scope.spawn(|| lab.run_async(1, vanish)).join().unwrap());
        _ = holder.rollback().await;
        client.begin().await.unwrap().commit().await.unwrap();
    });
}
