//! Tests the services through which programs explore a server: gRPC health checks and reflection,
//! as `grpc_health_probe` and `grpcurl` use them, and the readiness notification for systemd.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use prost::Message;
use prost_reflect::{DescriptorPool, prost_types::FileDescriptorProto};
use tenure_grpc::health::health_client::HealthClient;
use tenure_harness::Server;
use tenure_proto::health::HealthCheckRequest;
use tenure_proto::health::health_check_response::ServingStatus;
use tonic::transport::Channel;
use tonic_reflection::pb::{v1, v1alpha};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn channel(server: &Server) -> Channel {
    Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap()
}

#[tokio::test]
async fn health_service_reports_serving_until_shutdown() {
    let mut server = Server::start();
    let mut client = HealthClient::new(channel(&server).await);
    let all = || HealthCheckRequest { service: String::new() };
    assert_eq!(client.check(all()).await.unwrap().into_inner().status(), ServingStatus::Serving);

    let unknown = HealthCheckRequest { service: "etcdserverpb.KV".to_owned() };
    let error = client.check(unknown.clone()).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (tonic::Code::NotFound, "unknown service"));

    let mut unknown_updates = client.watch(unknown).await.unwrap().into_inner();
    assert_eq!(unknown_updates.message().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
    drop(unknown_updates);

    let mut updates = client.watch(all()).await.unwrap().into_inner();
    assert_eq!(updates.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    let stopped = tokio::task::spawn_blocking(move || server.stop());
    let last = tokio::time::timeout(TIMEOUT, updates.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(last.status(), ServingStatus::NotServing);
    stopped.await.unwrap();
}

/// Loads the file of a symbol and all its imports, as grpcurl does.
async fn load(channel: &Channel, symbol: &str) -> DescriptorPool {
    let mut files = vec![file(channel.clone(), FileQuery::Symbol(symbol)).await.unwrap()];
    let mut index = 0;
    while index < files.len() {
        for import in files[index].dependency.clone() {
            if !files.iter().any(|file| file.name() == import) {
                files.push(file(channel.clone(), FileQuery::File(&import)).await.unwrap());
            }
        }
        index += 1;
    }

    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_protos(files).unwrap();
    pool
}

#[tokio::test]
async fn reflection_describes_the_reason_of_errors() {
    let server = Server::start();
    let pool = load(&channel(&server).await, "google.rpc.ErrorInfo").await;
    assert!(pool.get_message_by_name("google.rpc.ErrorInfo").unwrap().get_field_by_name("reason").is_some());
}

#[tokio::test]
async fn services_are_found_by_reflection() {
    let server = Server::start();
    let channel = channel(&server).await;
    let names = services(channel.clone()).await;
    for expected in
        ["etcdserverpb.KV", "tenure.v1.Locks", "grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection"]
    {
        assert!(names.iter().any(|name| name == expected), "{expected} is missing in {names:?}");
    }
    assert!(!names.iter().any(|name| name.starts_with("tenure.internal")), "{names:?}");

    let pool = load(&channel, "etcdserverpb.KV").await;
    let kv = pool.get_service_by_name("etcdserverpb.KV").unwrap();
    let put = kv.methods().find(|method| method.name() == "Put").unwrap();
    assert_eq!(put.input().full_name(), "etcdserverpb.PutRequest");

    let hidden = file(channel, FileQuery::Symbol("tenure.internal.Command")).await.unwrap_err();
    assert_eq!(hidden.code(), tonic::Code::NotFound);
}

#[tokio::test]
async fn reflection_v1alpha_is_served() {
    let server = Server::start();
    let mut client = v1alpha::server_reflection_client::ServerReflectionClient::new(channel(&server).await);
    let request = v1alpha::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(
            v1alpha::server_reflection_request::MessageRequest::ListServices(String::new()),
        ),
    };

    let responses = client.server_reflection_info(tokio_stream::once(request)).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();

    let Some(v1alpha::server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        response.message_response
    else {
        panic!("{response:?}")
    };
    assert!(list.service.iter().any(|service| service.name == "etcdserverpb.Lease"));
}

#[test]
fn systemd_is_notified_of_readiness() {
    let home = tempfile::tempdir().unwrap();
    let socket = home.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(TIMEOUT)).unwrap();

    let wrapper = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", socket.display())];
    let _server = Server::start_configured(|launch| launch.wrapper = wrapper);

    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
}

enum FileQuery<'a> {
    Symbol(&'a str),
    File(&'a str),
}

async fn services(channel: Channel) -> Vec<String> {
    use v1::server_reflection_request::MessageRequest::ListServices;
    use v1::server_reflection_response::MessageResponse::ListServicesResponse;
    match reflect(channel, ListServices(String::new())).await.unwrap() {
        ListServicesResponse(list) => list.service.into_iter().map(|service| service.name).collect(),
        other => panic!("{other:?}"),
    }
}

async fn file(channel: Channel, query: FileQuery<'_>) -> Result<FileDescriptorProto, tonic::Status> {
    use v1::server_reflection_request::MessageRequest::{FileByFilename, FileContainingSymbol};
    use v1::server_reflection_response::MessageResponse::FileDescriptorResponse;

    let request = match query {
        FileQuery::Symbol(name) => FileContainingSymbol(name.to_owned()),
        FileQuery::File(name) => FileByFilename(name.to_owned()),
    };
    match reflect(channel, request).await? {
        FileDescriptorResponse(files) => {
            Ok(FileDescriptorProto::decode(&*files.file_descriptor_proto[0]).unwrap())
        }
        other => panic!("{other:?}"),
    }
}

async fn reflect(
    channel: Channel,
    message: v1::server_reflection_request::MessageRequest,
) -> Result<v1::server_reflection_response::MessageResponse, tonic::Status> {
    let mut client = v1::server_reflection_client::ServerReflectionClient::new(channel);
    let request = v1::ServerReflectionRequest { host: String::new(), message_request: Some(message) };
    let responses = client.server_reflection_info(tokio_stream::once(request)).await?;
    let response = responses.into_inner().message().await?;
    Ok(response.unwrap().message_response.unwrap())
}
