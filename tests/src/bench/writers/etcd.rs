//! A gRPC client for etcd's `KV.Put` method.

use bytes::Bytes;
use h2::client::SendRequest;
use hyper::header::{CONTENT_TYPE, HeaderValue, TE};
use hyper::{Request, Uri};

use super::{Error, Outcome};

/// One HTTP/2 connection.
pub(crate) struct Grpc(SendRequest<Bytes>);

impl Grpc {
    pub(crate) async fn connect(address: &str) -> Result<Self, Error> {
        let (sender, connection) = h2::client::handshake(super::connect(address).await?).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    pub(super) async fn put(&mut self, key: &str, value: &str) -> Result<Outcome, Error> {
        let request = Request::post(Uri::from_static("http://localhost/etcdserverpb.KV/Put"))
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(TE, HeaderValue::from_static("trailers"))
            .body(())?;
        std::future::poll_fn(|context| self.0.poll_ready(context)).await?;
        let (response, mut stream) = self.0.send_request(request, false)?;
        stream.send_data(put_request(key, value), true)?;
        let (head, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data?.len())?;
        }
        // A call that fails immediately carries its status in the headers.
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        Ok(match trailers.get("grpc-status") {
            Some(status) if status == "0" => Outcome::Committed(None),
            _ => Outcome::Rejected(format!("{trailers:?}")),
        })
    }
}

/// Encodes a length-prefixed `etcdserverpb.PutRequest`, whose fields 1 and 2 are key and value.
fn put_request(key: &str, value: &str) -> Bytes {
    let length = |bytes| u8::try_from(bytes).ok().filter(|n| *n < 128).expect("a one-byte varint");
    let mut message = vec![0, 0, 0, 0, length(key.len() + value.len() + 4)];
    for (field, text) in [(1, key), (2, value)] {
        message.extend([field << 3 | 2, length(text.len())]);
        message.extend(text.as_bytes());
    }
    message.into()
}

#[cfg(test)]
mod tests {
    use hyper::{HeaderMap, Response};

    use super::*;

    #[tokio::test]
    async fn a_put_is_committed_only_if_its_trailers_report_success() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let stream = listener.accept().await.unwrap().0;
            let mut server = h2::server::handshake(stream).await.unwrap();
            for call in 0.. {
                let Some(Ok((_, mut respond))) = server.accept().await else { return };
                if call == 0 {
                    let error = Response::builder().header("grpc-message", "no leader");
                    let error = error.header("grpc-status", "14").body(()).unwrap();
                    respond.send_response(error, true).unwrap();
                    continue;
                }
                let mut body = respond.send_response(Response::new(()), false).unwrap();
                body.send_data(Bytes::from_static(b"\0\0\0\0\x02\x0a\x00"), call == 1).unwrap();
                if call == 2 {
                    let success = ("grpc-status".parse().unwrap(), HeaderValue::from(0));
                    body.send_trailers(HeaderMap::from_iter([success])).unwrap();
                }
            }
        });
        let mut grpc = Grpc::connect(&address).await.unwrap();
        let mut put = async || grpc.put("key", "value").await.unwrap();
        assert!(matches!(put().await, Outcome::Rejected(reason) if reason.contains("no leader")));
        assert!(matches!(put().await, Outcome::Rejected(_)), "a message without trailers");
        assert_eq!(put().await, Outcome::Committed(None));
    }
}
