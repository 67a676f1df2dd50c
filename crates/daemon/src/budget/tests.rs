use http_body_util::{BodyExt as _, Full};
use tonic::{Code, codegen::Bytes};

use super::*;

const MIB: usize = 1 << 20;

fn connection(port: u16) -> Connection {
    Some(SocketAddr::from(([127, 0, 0, 1], port)))
}

/// Reads its request, and responds with 1 MiB.
#[derive(Clone)]
struct Large;

impl Service<Request<Body>> for Large {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(async move {
            Ok(match request.into_body().collect().await {
                Ok(_) => Response::new(Body::new(Full::new(Bytes::from(vec![7; MIB])))),
                Err(status) => status.into_http(),
            })
        })
    }
}

/// Sends the header of a message of `length` bytes. Returns `None` if the call is refused.
async fn call(budget: &Budget, port: u16, length: usize) -> Option<Body> {
    let header = [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat();
    let mut request = Request::new(Body::new(Full::new(Bytes::from(header))));
    request.extensions_mut().insert(TcpConnectInfo {
        local_addr: None,
        remote_addr: connection(port),
    });
    let mut service = budget.wrap(Large, || Status::resource_exhausted(EXHAUSTED));
    let response = service.call(request).await.unwrap();
    let status = Status::from_header_map(response.headers());
    assert!(
        status
            .iter()
            .all(|status| status.code() == Code::ResourceExhausted)
    );
    status.is_none().then(|| response.into_body())
}

#[tokio::test(start_paused = true)]
async fn unread_responses_take_half_of_the_budget_and_are_dropped_once_others_are_refused() {
    let (budget, mut unread) = (Budget::new(16 * MIB, || {}), Vec::new());
    while let Some(body) = call(&budget, 1, 0).await {
        unread.push(body);
        assert!(unread.len() <= 8);
    }
    let other = call(&budget, 2, 0).await.unwrap();
    assert_eq!(other.collect().await.unwrap().to_bytes(), vec![7; MIB]);

    tokio::time::sleep(MAX_STALL).await;
    let mut slow = unread.pop().unwrap();
    let piece = slow.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(call(&budget, 1, 0).await.is_none());
    assert_eq!(budget.used(), MIB + piece.len());
    let dropped = unread.pop().unwrap().collect().await;
    assert_eq!(dropped.err().unwrap().code(), Code::Unknown);
    let rest = slow.collect().await.unwrap().to_bytes();
    assert_eq!(piece.len() + rest.len(), MIB);
    drop((piece, rest));
    assert_eq!(budget.used(), 0);
}

#[tokio::test]
async fn a_request_is_refused_by_its_length_but_any_fits_into_an_unused_budget() {
    let budget = Budget::new(16 * MIB, || {});
    assert!(call(&budget, 1, 100 * MIB).await.is_some());
    let mut held = [1, 2].map(|port| budget.charge(connection(port)));
    assert!(held[0].try_add(8 * MIB) && held[1].try_add(4 * MIB));
    assert!(call(&budget, 3, 5 * MIB).await.is_none());
    assert!(call(&budget, 3, 3 * MIB).await.is_some());
}
