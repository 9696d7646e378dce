//! The gateway's Prometheus metrics: requests by outcome, their latency, and bytes transferred, for each protocol.

use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts, Registry, TextEncoder};

use crate::settings::GatewayProtocol;

const OUTCOMES: [&str; 5] = ["done", "refused", "denied", "unavailable", "full"];

pub(crate) struct Metrics {
    registry: Registry,
    requests: IntCounterVec,
    seconds: HistogramVec,
    pub(crate) bytes: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new(protocols: impl Iterator<Item = GatewayProtocol>) -> prometheus::Result<Self> {
        let requests = Opts::new("potluck_gateway_requests_total", "Requests that were answered");
        let requests = IntCounterVec::new(requests, &["protocol", "outcome"])?;
        let bytes = Opts::new("potluck_gateway_bytes_total", "Bytes in the bodies of requests and answers");
        let bytes = IntCounterVec::new(bytes, &["protocol", "direction"])?;
        let seconds = HistogramOpts::new("potluck_gateway_request_seconds", "Time until an answer begins");
        let seconds = HistogramVec::new(seconds.buckets(vec![0.01, 0.05, 0.25, 1.0, 5.0, 30.0, 300.0]), &["protocol"])?;
        let registry = Registry::new();
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(bytes.clone()))?;
        registry.register(Box::new(seconds.clone()))?;
        // Create every series at zero. One that appeared at its first failure would show no increase.
        for name in protocols.map(GatewayProtocol::name) {
            for outcome in OUTCOMES {
                requests.with_label_values(&[name, outcome]).reset();
            }
        }
        Ok(Self { registry, requests, seconds, bytes })
    }

    pub(crate) fn count(&self, protocol: GatewayProtocol, status: u16, seconds: f64) {
        let [done, refused, denied, unavailable, full] = OUTCOMES;
        let outcome = match status {
            ..=399 | 404 => done,
            401 | 403 => denied,
            500 | 503 => unavailable,
            507 => full,
            _ => refused,
        };
        self.requests.with_label_values(&[protocol.name(), outcome]).inc();
        self.seconds.with_label_values(&[protocol.name()]).observe(seconds);
    }

    pub(crate) fn text(&self) -> prometheus::Result<String> {
        TextEncoder::new().encode_to_string(&self.registry.gather())
    }
}
