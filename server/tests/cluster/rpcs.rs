//! Calls every public RPC as `rpcs.txt` describes, and checks that the descriptors have no RPC and
//! no field of a command that the tests of feature levels do not know.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use tenure_harness::Server;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstEncoder;

use super::support::TIMEOUT;

fn script() -> impl Iterator<Item = Vec<&'static str>> {
    let lines = include_str!("rpcs.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split(" | ").collect())
}

fn public_methods() -> BTreeMap<String, MethodDescriptor> {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
    let mut methods = BTreeMap::new();
    for service in pool.services().filter(|service| service.package_name() != "tenure.internal") {
        methods.extend(
            service.methods().map(|method| (format!("{}/{}", service.full_name(), method.name()), method)),
        );
    }
    methods
}

/// Runs the script through a member of a cluster at `level`. `name` must differ between runs.
pub async fn call_all(member: &Server, level: u32, name: &str) {
    let channel = Endpoint::from_shared(member.endpoint()).unwrap().connect_lazy();
    let methods = public_methods();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let mut variables = BTreeMap::from([
        ("name", json!(name)),
        ("login", Value::Null),
        ("url", json!(format!("http://{address}"))),
        ("endpoint", json!({"host": "127.0.0.1", "port": address.port()})),
    ]);

    let mut unexpected = Vec::new();
    for line in script() {
        let mut request = line[2].to_owned();
        for (variable, value) in &variables {
            request = request.replace(&format!("${variable}"), &value.to_string());
        }
        let call = call(channel.clone(), &methods[line[0]], &request, variables["login"].as_str());
        let outcome = tokio::time::timeout(TIMEOUT, call).await.expect(line[0]);

        let is_expected = match (line[1].parse::<u32>(), &outcome) {
            (Ok(required), Ok(_)) => required <= level,
            (Ok(required), Err(status)) => required > level && !status.message().contains("timed out"),
            (Err(_), Ok(_)) => line[1] == "Ok",
            (Err(_), Err(status)) => format!("{:?}", status.code()) == line[1],
        };
        if !is_expected {
            unexpected.push(format!("{} {request}: {outcome:?}", line[0]));
        }

        if let Some((variable, pointer)) = line.get(3).and_then(|capture| capture.split_once('=')) {
            variables
                .insert(variable, outcome.unwrap_or_default().pointer(pointer).cloned().unwrap_or_default());
        }
    }
    assert!(unexpected.is_empty(), "{name} at level {level}:\n{}", unexpected.join("\n"));
}

/// Sends one request and returns the first response.
async fn call(
    channel: Channel,
    method: &MethodDescriptor,
    json: &str,
    token: Option<&str>,
) -> Result<Value, Status> {
    let message = DynamicMessage::deserialize(method.input(), &mut serde_json::Deserializer::from_str(json));
    let mut request = Request::new(message.expect(json));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }

    let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).parse().unwrap();
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let mut responses = client.server_streaming(request, path, DynamicCodec(method.output())).await?;
    Ok(serde_json::to_value(responses.get_mut().message().await?).unwrap())
}

/// A codec for responses of the given type.
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = ProstEncoder<DynamicMessage>;
    type Decoder = DynamicCodec;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(Default::default())
    }

    fn decoder(&mut self) -> DynamicCodec {
        DynamicCodec(self.0.clone())
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let mut message = DynamicMessage::new(self.0.clone());
        message.merge(buffer).unwrap();
        Ok(Some(message))
    }
}

#[test]
fn mixed_version_script_covers_every_public_rpc() {
    let mut missing = public_methods();
    // It only forwards calls to other methods.
    missing.remove("tenure.v1.Multiplexer/Run");
    for line in script() {
        missing.remove(line[0]);
    }
    assert!(missing.is_empty(), "add to rpcs.txt: {:?}", missing.keys());
}

#[test]
fn every_command_field_has_a_feature_level() {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
    let mut messages = vec![pool.get_message_by_name("tenure.internal.Command").unwrap()];
    let mut names = BTreeSet::new();
    while let Some(message) = messages.pop() {
        for field in message.fields() {
            let is_new = names.insert(field.full_name().to_owned());
            match field.kind() {
                Kind::Message(nested) if is_new => messages.push(nested),
                Kind::Enum(values) => names.extend(values.values().map(|value| value.full_name().to_owned())),
                _ => {}
            }
        }
    }

    // Fields are never removed, because old logs are replayed.
    assert_eq!(
        names.len(),
        180,
        "handle the new field or enum value in `level::required`, then update this count"
    );
}
