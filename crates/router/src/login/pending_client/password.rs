//! Authenticates a client with SCRAM-SHA-256.

use std::time::Duration;

use bytes::Bytes;
use synapsedb_cluster::postgres::DEFAULT_PASSWORD;
use synapsedb_pg::scram::{Keys, ScramError, ServerExchange, Verifier};
use synapsedb_pg::wire::startup as wire;
use tokio::io::AsyncReadExt as _;

use super::PendingClient;
use crate::login::first_packet::StartupPacket;
use crate::login::roles::Role;
use crate::login::{Refusal, password_failure};
use crate::metrics::RefusalReason;
use crate::wire::messages::{Failure, split_text, violation};
use crate::wire::socket::Socket;

/// The longest message of a SASL exchange.
const SASL_BYTES_MAX: usize = 2_048;

/// A failed authentication.
struct LoginFailure {
    failure: Failure,
    /// The failure may be an attempt to guess a password.
    guess: bool,
}

impl PendingClient {
    /// Authenticates the client as the role with SCRAM-SHA-256.
    pub(super) async fn authenticate(
        &mut self,
        startup: &StartupPacket,
        user: &str,
        role: Option<&Role>,
    ) -> Result<Keys, Refusal> {
        let verifier = role.and_then(|role| Verifier::parse(role.verifier.as_deref()?));
        if self.acceptor.admission.development
            && let Some(keys) = verifier.as_ref().and_then(|known| known.keys_of(DEFAULT_PASSWORD))
        {
            let mut out = startup.negotiation();
            wire::authentication_ok(&mut out);
            self.client.say(&out).await.map_err(gone)?;
            return Ok(keys);
        }
        let verifier =
            verifier.unwrap_or_else(|| Verifier::mock(user, &self.acceptor.admission.mock_secret));
        let end_point = match &self.client {
            Socket::Tls(_) => self.shown.as_ref().and_then(|shown| shown.end_point.clone()),
            Socket::Tcp(_) | Socket::Unix(_) => None,
        };
        let mut exchange = ServerExchange::new(verifier, end_point, rand::random());
        let mut out = startup.negotiation();
        wire::authentication_sasl(&mut out, exchange.mechanisms());
        self.client.say(&out).await.map_err(gone)?;

        let first = self.sasl_message().await?;
        let refused = |error: ScramError| LoginFailure::of(error, user);
        let outcome = match sasl_initial(&first) {
            Some((mechanism, data)) => exchange.first(mechanism, data).map_err(refused),
            None => Err(LoginFailure::malformed("malformed SASLInitialResponse")),
        };
        let reply = self.or_slowly(outcome).await?;
        out.clear();
        wire::authentication_sasl_continue(&mut out, &reply);
        self.client.say(&out).await.map_err(gone)?;

        let last = self.sasl_message().await?;
        let outcome = exchange.finish(&last).map_err(refused);
        let (reply, keys) = self.or_slowly(outcome).await?;
        out.clear();
        wire::authentication_sasl_final(&mut out, &reply);
        wire::authentication_ok(&mut out);
        self.client.say(&out).await.map_err(gone)?;
        Ok(keys)
    }

    /// Delays the response to a failed login, to slow down password guessing.
    async fn or_slowly<T>(&self, outcome: Result<T, LoginFailure>) -> Result<T, Refusal> {
        match outcome {
            Ok(done) => Ok(done),
            Err(LoginFailure { failure, guess }) => {
                if guess {
                    let delay = self.acceptor.worker.config().failed_login_delay_ms;
                    tokio::time::sleep(Duration::from_millis(delay)).await;
                }
                let why = if guess { RefusalReason::Password } else { RefusalReason::Malformed };
                Err(Refusal::new(why, &failure))
            }
        }
    }

    /// The body of the next message, which must be one of a SASL exchange.
    async fn sasl_message(&mut self) -> Result<Vec<u8>, Refusal> {
        let mut header = [0; 5];
        self.client.read_exact(&mut header).await.map_err(gone)?;
        let [tag, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if tag != b'p' || !(4..=SASL_BYTES_MAX).contains(&length) {
            let wrong = LoginFailure::malformed("expected SASL response");
            return Err(Refusal::new(RefusalReason::Malformed, &wrong.failure));
        }
        let mut body = vec![0; length - 4];
        self.client.read_exact(&mut body).await.map_err(gone)?;
        Ok(body)
    }
}

impl LoginFailure {
    fn of(error: ScramError, user: &str) -> Self {
        if error.sqlstate() != "28P01" {
            return Self::malformed(&error.to_string());
        }
        Self { failure: password_failure(user), guess: true }
    }

    fn malformed(what: &str) -> Self {
        Self { failure: violation(what.to_owned()), guess: false }
    }
}

/// Mechanism and data of a SASLInitialResponse.
fn sasl_initial(body: &[u8]) -> Option<(&str, &[u8])> {
    let (mechanism, rest) = split_text(body)?;
    let mechanism = std::str::from_utf8(mechanism).ok()?;
    let (length, data) = rest.split_first_chunk::<4>()?;
    (i32::from_be_bytes(*length) == data.len() as i32).then_some((mechanism, data))
}

fn gone(_: std::io::Error) -> Refusal {
    Refusal { why: RefusalReason::Gone, last: Bytes::new() }
}
