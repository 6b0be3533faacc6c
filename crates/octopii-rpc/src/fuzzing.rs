//! Decoders of data from peers, for the fuzzer. None may panic, and a decoded value must survive
//! encoding and decoding unchanged.

use bytes::{Buf, BufMut, Bytes};

use crate::wire::{self, LaneRequest, LaneResponse, RequestFrame, RequestHead, ResponseFrame};
use crate::{
    Bincode, Codec, Context, Json, Metadata, MethodInfo, Router, SelfDescribing, TraceContext,
};

/// Decodes `data` with the decoder that its first byte selects.
pub fn decode(data: &[u8]) {
    let Some((what, data)) = data.split_first() else { return };
    let bytes = Bytes::copy_from_slice(data);
    match what % 9 {
        0 => request(bytes),
        1 => response(bytes),
        2 => match LaneRequest::decode(bytes) {
            Some(LaneRequest::Call(_, request)) => self::request(request),
            Some(LaneRequest::Cancel(_) | LaneRequest::Announce(_)) | None => {}
        },
        3 => match wire::decode_lane_response(bytes) {
            Some((_, LaneResponse::Last(response))) => again(response),
            Some((_, LaneResponse::Part(_))) | None => {}
        },
        4 => {
            if let Some(trace) = std::str::from_utf8(data).ok().and_then(|text| text.parse().ok()) {
                let again: TraceContext = trace;
                assert_eq!(again.to_string().parse(), Ok(again), "a trace changed");
            }
        }
        5 => extras(bytes),
        7 => methods(data),
        8 => self_describing(data),
        _ => {
            // A type with lengths, options, strings and nesting.
            type Everything = Vec<(Option<String>, Vec<u64>, Result<i8, (bool, char)>)>;
            if let Ok(value) = Bincode::decode::<Everything>(data) {
                let encoded = Bincode::encode(&value).expect("a decoded value can be encoded");
                assert_eq!(Bincode::decode::<Everything>(&encoded), Ok(value), "a value changed");
            }
            // An error is acceptable, a panic is not.
            let _ = Json::decode::<Everything>(data);
        }
    }
}

fn request(frame: Bytes) {
    let Ok(RequestFrame { head, body }) = RequestFrame::decode(frame) else { return };
    let same = RequestHead {
        wants_confirmation: head.wants_confirmation,
        can_fail_over: head.can_fail_over,
        method: head.method.as_str(),
        shape: head.shape,
        encoding: head.encoding,
        deadline: head.deadline,
        trace: head.trace,
        metadata: &head.metadata,
        reader: head.reader,
    };
    let mut encoded = same.encode(body.len()).expect("a decoded value can be encoded");
    encoded.put_slice(&body);
    assert_eq!(encoded.get_u32_le() as usize, encoded.len());
    let again = RequestFrame::decode(encoded.freeze()).expect("an encoded request can be decoded");
    assert_eq!((again.head, again.body), (head, body), "a request changed");
}

/// Decodes the metadata of a response. The accepted entries stay within the limits and survive
/// encoding unchanged.
fn extras(bytes: Bytes) {
    let mut metadata = Metadata::new();
    // If the metadata is malformed, keeps the entries before the error.
    wire::read_response_extras(bytes, |name, value| metadata.insert(name, value));
    let mut encoded = bytes::BytesMut::new();
    for (name, value) in metadata.iter() {
        wire::put_entry(name, value, &mut encoded);
    }
    let mut again = Metadata::new();
    let read =
        wire::read_response_extras(encoded.freeze(), |name, value| again.insert(name, value));
    assert!(read && again == metadata, "metadata changed");
}

/// Decodes method descriptions from a peer. Their text form has a limited length and contains no
/// control characters.
fn methods(data: &[u8]) {
    let Ok(methods) = Bincode::decode::<Vec<MethodInfo>>(data) else { return };
    let encoded = Bincode::encode(&methods).expect("a decoded value can be encoded");
    assert_eq!(Bincode::decode(&encoded).as_ref(), Ok(&methods), "a description changed");
    for method in &methods {
        // A difference is acceptable, a panic is not.
        let _ = crate::reflection::request_fits(method, &methods[0]);
        let lines = [vec![method.json_signature()], method.json_types()].concat();
        assert!(lines.iter().all(|line| !line.chars().any(char::is_control)), "{lines:?}");
        assert!(lines.iter().map(String::len).sum::<usize>() < 256 << 10, "{} lines", lines.len());
    }
}

/// Decodes a self-describing value, and compares two of them.
fn self_describing(data: &[u8]) {
    // An error is acceptable, a panic is not.
    let (before, after) = data.split_at(data.len() / 2);
    let _ = SelfDescribing::find_loss(before, after);
    let _ = SelfDescribing::fingerprint_of_encoded(before, crate::internal::ListOrder::Ignored);
    let _ = SelfDescribing::decode_whole::<Vec<MethodInfo>>(data, None);
    static TYPES: std::sync::LazyLock<(Vec<crate::TypeInfo>, u32)> =
        std::sync::LazyLock::new(crate::internal::describe::<Vec<MethodInfo>>);
    if let Ok((narrowed, _)) = SelfDescribing::narrow(data, &TYPES.0, TYPES.1) {
        let again = SelfDescribing::narrow(&narrowed, &TYPES.0, TYPES.1)
            .expect("a narrowed value is malformed");
        assert_eq!(again.0, narrowed, "a narrowed value changed");
    }
    if SelfDescribing::decode::<serde::de::IgnoredAny>(data).is_ok() {
        // The tag of `Some` makes the bytes differ.
        assert!(
            SelfDescribing::find_loss(data, &[&[0xe8], data].concat()).is_ok(),
            "a valid value is malformed"
        );
    }
    if let Ok(value) = SelfDescribing::decode::<serde_json::Value>(data) {
        let encoded = SelfDescribing::encode(&value).expect("a decoded value can be encoded");
        assert_eq!(SelfDescribing::decode(&encoded), Ok(value), "a value changed");
    }
}

fn response(frame: Bytes) {
    again(ResponseFrame::decode(frame));
}

fn again(response: ResponseFrame) {
    if let ResponseFrame::Failed(status) = response {
        let encoded = wire::failure_frame(&status).slice(4..);
        let ResponseFrame::Failed(again) = ResponseFrame::decode(encoded) else {
            panic!("a failure changed its type")
        };
        assert_eq!((again.code, again.advice), (status.code, status.advice), "a failure changed");
    }
}

/// Returns seed inputs: one for each decoder.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut metadata = Metadata::new();
    metadata.insert("tenant", "acme").expect("a valid entry");
    let head = RequestHead {
        wants_confirmation: true,
        can_fail_over: true,
        method: "bank.balance",
        shape: crate::Shape::Bidirectional,
        encoding: crate::Encoding::Json,
        deadline: std::time::Duration::from_secs(1),
        trace: Some(TraceContext::begin(true)),
        metadata: &metadata,
        reader: std::num::NonZero::new(7),
    };
    let request = head.encode(0).expect("a valid head").split_off(4);
    let status = crate::Status::new(crate::Code::NotFound, "no")
        .with_advice(crate::Advice::After(std::time::Duration::from_secs(1)));
    let failure = wire::failure_frame(&status).slice(4..);
    let mut extras = bytes::BytesMut::new();
    wire::put_entry("served-by", b"node 7", &mut extras);
    let numbered = |tag: &[u8], rest: &[u8]| [tag, &7u32.to_le_bytes(), rest].concat();
    let trace = TraceContext::begin(true).to_string();
    let mut router = Router::new();
    router.register("x", |_: Context, all: (Option<String>, Result<u8, Vec<bool>>)| async move {
        Ok(all)
    });
    router.with_reflection();
    let methods = Bincode::encode(&router.infos()).expect("descriptions can be encoded");
    [
        [&[0][..], &request].concat(),
        [&[1][..], &failure].concat(),
        numbered(&[2, 0], &request),
        numbered(&[3], &failure),
        [&[4][..], trace.as_bytes()].concat(),
        [&[5][..], &extras].concat(),
        vec![6, 1, 1, 1, b'x', 2, 1, 2, 0, 3],
        [&[7][..], &methods].concat(),
        [
            vec![8],
            SelfDescribing::encode(&&router.infos()[1..]).expect("descriptions can be encoded"),
        ]
        .concat(),
        b"\x06[[\"x\",[1,2],{\"Ok\":3}]]".to_vec(),
    ]
    .into()
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeds_and_their_prefixes_decode_without_panic() {
        for seed in super::seeds() {
            (0..=seed.len()).for_each(|cut| super::decode(&seed[..cut]));
        }
    }
}
