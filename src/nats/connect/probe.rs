//! Tests whether the server accepts a message size, without publishing a message. The results feed `ProtocolLimits`.
//!
//! The server checks both limits as soon as it has read the control line of a publish. A probe sends only that line, so
//! it publishes nothing, needs no permission and sends no padding over a slow link. Most importantly, the client is not
//! writing when the server closes the connection. A failed write would make it discard the server's error unread.
//!
//! async-nats cannot send a bare control line, so the line is passed as a subject. This relies on the client's `Sink`
//! impl, which does not validate subjects.

use std::time::Duration;

use async_nats::message::OutboundMessage;
use async_nats::{Client, Event};
use bytes::Bytes;
use futures_util::SinkExt;
use tokio::time::timeout;

use super::{ClientEvents, dial};
use crate::config::Nats;
use crate::nats::timers::SIZE_PROBE_WAIT;
use outboxd_event::jetstream::protocol_limits::{ProbeResult, SizeLimit, SizeProbe};

/// The payload size announced by a control line probe. It is large enough that the line endings and pings that follow
/// do not complete the message.
const SMALL_PAYLOAD: &str = "256";

/// Runs a probe on a fresh connection, which cannot be used afterwards.
pub(in crate::nats) async fn run(mut client: Client, mut events: ClientEvents, probe: SizeProbe) -> ProbeResult {
    // The client writes the subject verbatim after "PUB ". What it writes after that becomes the start of the payload.
    let subject = format!("{}\r\n", pub_arguments(probe)).into();
    if client.send(OutboundMessage { subject, reply: None, payload: Bytes::new(), headers: None }).await.is_err() {
        return ProbeResult::Inconclusive;
    }
    let time_limit = SIZE_PROBE_WAIT + 2 * events.handshake;
    let rejection = async {
        loop {
            match events.receiver.recv().await {
                Some(Event::ServerError(error))
                    if SizeLimit::from_server_error(&error.to_string()) == Some(probe.limit) =>
                {
                    return ProbeResult::Rejected;
                }
                Some(Event::Disconnected | Event::Closed) | None => return ProbeResult::Inconclusive,
                Some(_) => {}
            }
        }
    };
    timeout(time_limit, rejection).await.unwrap_or(ProbeResult::Accepted)
}

/// Returns the arguments of a `PUB` command that has the size under test.
fn pub_arguments(SizeProbe { limit, size }: SizeProbe) -> String {
    match limit {
        SizeLimit::Payload => format!("_ {size}"),
        SizeLimit::ControlLine => format!("{:_>size$}", format!("_ {SMALL_PAYLOAD}")),
    }
}

/// The server's limits for new connections.
#[derive(Debug, Default)]
pub(in crate::nats) struct CurrentLimits {
    /// From the server's INFO. `None` if the connection failed.
    pub(in crate::nats) max_payload: Option<usize>,
    pub(in crate::nats) probed: Vec<(SizeProbe, ProbeResult)>,
}

/// Returns how long [`current_limits`] takes on the link of this connection. Each of two probes takes five handshakes.
pub(in crate::nats) fn expected_time(events: &ClientEvents) -> Duration {
    10 * events.handshake
}

/// Reads `max_payload` and runs each probe on its own connection. Returns partial results after `time_limit`.
pub(in crate::nats) async fn current_limits(nats: Nats, probes: Vec<SizeProbe>, time_limit: Duration) -> CurrentLimits {
    let mut current = CurrentLimits::default();
    let _ = timeout(time_limit, query_limits(&nats, &probes, &mut current)).await;
    current
}

async fn query_limits(nats: &Nats, probes: &[SizeProbe], current: &mut CurrentLimits) {
    for index in 0..probes.len().max(1) {
        let Ok((client, events)) = dial(nats, "outboxd look-up").await else { return };
        // The limit of the account is in a second INFO. Missing that causes only a needless reconnect.
        tokio::time::sleep(2 * events.handshake).await;
        current.max_payload = Some(client.max_payload());
        if let Some(&probe) = probes.get(index) {
            current.probed.push((probe, run(client, events, probe).await));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Config;

    /// Completes a client's handshake, and returns its first `PUB` line. Returns `None` if it disconnects without one.
    async fn first_publish(listener: TcpListener) -> Option<String> {
        let (socket, _) = listener.accept().await.unwrap();
        let (reader, mut writer) = socket.into_split();
        writer.write_all(b"INFO {\"max_payload\":1048576}\r\n").await.unwrap();
        let mut lines = BufReader::new(reader).lines();
        while let Some(line) = lines.next_line().await.ok()? {
            match line.split(' ').next() {
                Some("PING") => writer.write_all(b"PONG\r\n").await.unwrap(),
                Some("PUB") => return Some(line),
                _ => {}
            }
        }
        None
    }

    #[tokio::test]
    async fn client_writes_an_unvalidated_subject_as_the_control_line() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = vec![format!("nats://{}", listener.local_addr().unwrap())];
        let server = tokio::spawn(first_publish(listener));
        let (client, events) = dial(&Nats { urls, ..Config::default().nats }, "test").await.unwrap();

        // The clone keeps the connection open if the probe gives up before the server has read it.
        run(client.clone(), events, SizeProbe { limit: SizeLimit::Payload, size: 65_537 }).await;

        let line = timeout(Duration::from_secs(30), server).await.ok().and_then(Result::unwrap);
        assert_eq!(line.as_deref(), Some("PUB _ 65537"), "async-nats no longer writes a subject verbatim");
    }

    #[test]
    fn probe_has_exactly_the_size_under_test() {
        assert_eq!(pub_arguments(SizeProbe { limit: SizeLimit::Payload, size: 65_537 }), "_ 65537");
        assert_eq!(pub_arguments(SizeProbe { limit: SizeLimit::ControlLine, size: 10 }), "______ 256");
    }
}
