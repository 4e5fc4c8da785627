//! Read-modify-write of one key, with compare-and-swap.
//!
//! Invariant: an update is attempted again only after a failed comparison, which wrote nothing.
//! It therefore takes effect at most once.

use std::{
    fmt::Display,
    hash::{BuildHasher as _, RandomState},
    str::FromStr,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::Prng;

use crate::{
    api::transaction::{Condition, Operation},
    connection::client::Client,
    error::Error,
};

const RETRY_COUNT_DEFAULT: u32 = 20;

/// The longest pause after the first conflict. It doubles after each one, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

impl Client {
    /// Starts a read-modify-write of one key. If another client changes the key between the read
    /// and the write, the update starts again. The key keeps its lease.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// let count: u64 = client.update("counter").apply(|old| old.unwrap_or(0) + 1).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn update(&self, key: impl Into<Bytes>) -> Update {
        Update { client: self.clone(), key: key.into(), retry_count_max: RETRY_COUNT_DEFAULT }
    }
}

/// An update that has not run yet. See [`Client::update`].
#[derive(Clone, Debug)]
#[must_use = "an update does nothing until it is applied"]
pub struct Update {
    client: Client,
    key: Bytes,
    retry_count_max: u32,
}

impl Update {
    /// Sets the number of retries after conflicts. The default is 20.
    pub fn retries(mut self, count: u32) -> Self {
        self.retry_count_max = count;
        self
    }

    /// Parses the value as text, writes the result of `change`, and returns that result. `change`
    /// runs once per attempt, and receives `None` if the key is missing.
    ///
    /// # Errors
    /// [`Error::InvalidValue`] if the value is not a `T`, and those of [`Update::try_apply`].
    pub async fn apply<T>(self, mut change: impl FnMut(Option<T>) -> T) -> Result<T, Error>
    where
        T: FromStr<Err: Display> + Display,
    {
        self.run(|old| {
            let old = old.map(|value| parse(&self.key, &value)).transpose()?;
            let new = change(old);
            Ok((new.to_string().into(), new))
        })
        .await
    }

    /// Like [`Update::apply`], for values in any encoding and for changes that can fail.
    ///
    /// # Errors
    /// The error of `change`, or [`Error::Conflict`] after the last retry. In both cases, nothing
    /// was written. For other errors, see [`Error`].
    pub async fn try_apply<E: From<Error>>(
        self,
        mut change: impl FnMut(Option<Bytes>) -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        self.run(|old| change(old).map(|new| (new.clone(), new))).await
    }

    /// Runs the attempts. `change` returns the value to write, and the result for the caller.
    async fn run<T, E: From<Error>>(
        &self,
        mut change: impl FnMut(Option<Bytes>) -> Result<(Bytes, T), E>,
    ) -> Result<T, E> {
        let mut jitter = Prng::new(RandomState::new().hash_one(&self.key));
        let mut backoff = BACKOFF_MIN;
        for retry_count in 0..=self.retry_count_max {
            if retry_count > 0 {
                tokio::time::sleep(jitter.duration(Duration::ZERO, backoff)).await;
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
            let found = self.client.get(self.key.clone()).await?;
            let revision = found.as_ref().map_or(0, |pair| pair.mod_revision);
            let lease = found.as_ref().map_or(0, |pair| pair.lease);
            let (value, result) = change(found.map(|pair| pair.value))?;

            let is_unchanged = Condition::mod_revision(self.key.clone()).equals(revision);
            let put = Operation::put_with_lease(self.key.clone(), value, lease);
            let outcome = self.client.transaction().when(is_unchanged).then(put).commit().await?;
            if outcome.succeeded() {
                return Ok(result);
            }
        }
        Err(Error::Conflict { key: self.key.to_vec() }.into())
    }
}

fn parse<T: FromStr<Err: Display>>(key: &[u8], value: &[u8]) -> Result<T, Error> {
    let invalid = |cause| Error::InvalidValue { key: key.to_vec(), cause };
    let text = str::from_utf8(value).map_err(|error| invalid(error.to_string()))?;
    T::from_str(text).map_err(|error| invalid(error.to_string()))
}
