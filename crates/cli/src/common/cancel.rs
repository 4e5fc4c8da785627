//! Connects signals to the cancellation tokens that libraries take.

use tokio_util::sync::CancellationToken;

/// Returns a token that is cancelled when `event` completes.
pub(crate) fn cancel_on(event: impl Future + Send + 'static) -> CancellationToken {
    let token = CancellationToken::new();
    let guard = token.clone().drop_guard();
    tokio::spawn(async move {
        event.await;
        drop(guard);
    });
    token
}
