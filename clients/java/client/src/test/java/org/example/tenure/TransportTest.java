package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;

/** Single attempts against the bytes that a proxy or a wrong port may send. */
@Timeout(120)
final class TransportTest {
  private static final String OK = "HTTP/1.1 200 OK\r\n";
  private static final String BODY = "{\"header\":{},\"value\":\"é\"}";
  private static final String LENGTH = "Content-Length: " + BODY.getBytes(UTF_8).length + "\r\n";
  private static final String CHUNKED = "Transfer-Encoding: chunked\r\n\r\n";
  private static final String SUCCESS = OK + LENGTH + "\r\n" + BODY;

  private final Fixtures fixtures = new Fixtures();
  private final Transport transport = new Transport(() -> null, null);
  private final ServerSocket server;
  private final Member member;

  TransportTest() throws IOException {
    server = fixtures.own(new ServerSocket(0, 50, InetAddress.getLoopbackAddress()));
    server.setSoTimeout((int) Fixtures.PATIENCE.toMillis());
    var endpoint = new Endpoint("db.test", server.getLocalPort(), false);
    member = new Member(endpoint, server.getInetAddress());
  }

  @AfterEach
  void close() throws Exception {
    member.retire();
    fixtures.close();
  }

  static Stream<String> reusableResponses() {
    return Stream.of(
        SUCCESS,
        "HTTP/1.1 103 Early Hints\r\nLink: </>\r\n\r\n" + SUCCESS,
        OK + "Via: proxy\r\n".repeat(150) + LENGTH + "\r\n" + BODY,
        OK + "Set-Cookie: " + "x".repeat(12_000) + "\r\n" + LENGTH + "\r\n" + BODY,
        OK + CHUNKED + chunk("{") + chunk(BODY.substring(1)) + "0;last\r\nTrailer: 1\r\n\r\n");
  }

  @ParameterizedTest
  @MethodSource("reusableResponses")
  void completeResponseLeavesTheConnectionReusable(String response) throws Exception {
    Future<Json> first = start(call());
    Socket peer = accept();
    respond(peer, response);
    assertEquals("é", first.get().text("value"));

    Future<Json> second = start(call().atMostOnce());
    respond(peer, SUCCESS);
    assertEquals("é", second.get().text("value"));
  }

  static Stream<String> lastResponses() {
    return Stream.of(
        OK + "Connection: close\r\n" + LENGTH + "\r\n" + BODY,
        "HTTP/1.0 200 OK\r\n" + LENGTH + "\r\n" + BODY,
        OK + "\r\n" + BODY);
  }

  @ParameterizedTest
  @MethodSource("lastResponses")
  void lastResponseClosesTheConnection(String response) throws Exception {
    Future<Json> attempt = start(call());
    Socket peer = accept();
    respond(peer, response);
    peer.shutdownOutput();

    assertEquals("é", attempt.get().text("value"));
    assertEquals(-1, peer.getInputStream().read());
  }

  static Stream<String> incompleteResponses() {
    return Stream.of(
        "",
        OK,
        OK + "Content-Length: 100\r\n\r\n" + BODY,
        OK + CHUNKED + chunk(BODY),
        OK + CHUNKED + "100\r\n" + BODY);
  }

  @ParameterizedTest
  @MethodSource("incompleteResponses")
  void incompleteResponseLeavesTheCallInDoubt(String response) throws Exception {
    Future<Json> attempt = start(call().atMostOnce());
    Socket peer = accept();
    respond(peer, response);
    peer.shutdownOutput();

    Fault fault = (Fault) Fixtures.failureOf(attempt);
    assertEquals(Fault.Kind.ELSEWHERE, fault.kind);
    assertTrue(fault.mayBeExecuted);
  }

  @ParameterizedTest
  @ValueSource(strings = {"SSH-2.0-OpenSSH\r\n", "HTTP/2.0 200\r\n\r\n", "HTTP/1.1 000 \r\n\r\n"})
  void otherProtocolIsReportedAsAWrongPort(String response) throws Exception {
    Future<Json> attempt = start(call());
    Socket peer = accept();
    respond(peer, response);

    Fault fault = (Fault) Fixtures.failureOf(attempt);
    assertEquals(Fault.Kind.ELSEWHERE, fault.kind);
    assertTrue(fault.text.contains("the response is not HTTP/1.1"), fault.text);
  }

  @Test
  void writeAvoidsAConnectionThatAProxyHasTimedOut() throws Exception {
    Future<Json> read = start(call());
    Socket peer = accept();
    respond(peer, SUCCESS);
    read.get();
    peer.getOutputStream().write("HTTP/1.1 408 Request Timeout\r\n\r\n".getBytes(UTF_8));

    Connection idle = member.take(false);
    eventually(() -> idle.idleSeconds() > 0.1);
    member.giveBack(idle);

    Future<Json> write = start(call().atMostOnce());
    respond(accept(), SUCCESS);
    assertEquals("é", write.get().text("value"));
  }

  @Test
  void refusalOfALargeBodyIsReadAlthoughTheWriteFails() throws Exception {
    Future<Json> attempt = start(new Call("/call", Json.of("value", new byte[16 << 20])));
    try (Socket peer = accept()) {
      peer.setTcpNoDelay(true);
      respond(peer, "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n");
    }

    Fault fault = (Fault) Fixtures.failureOf(attempt);
    assertEquals(Fault.Kind.NEVER, fault.kind);
    assertTrue(fault.text.contains("status 413"), fault.text);
  }

  @Test
  void streamDeliversOnlyWholeLines() throws Exception {
    List<String> values = new ArrayList<>();
    Call call = call().streaming(60, message -> values.add(message.text("value")));
    String chunks = chunk(BODY + "\n{") + chunk(BODY.substring(1) + "\n" + BODY) + "0\r\n\r\n";
    Future<Json> attempt = start(call);
    respond(accept(), OK + CHUNKED + chunks);

    Fault fault = (Fault) Fixtures.failureOf(attempt);
    assertTrue(fault.text.contains("the stream has ended"), fault.text);
    assertEquals(List.of("é", "é"), values);
  }

  private static Call call() {
    return new Call("/call", new Json());
  }

  private static String chunk(String text) {
    return Integer.toHexString(text.getBytes(UTF_8).length) + "\r\n" + text + "\r\n";
  }

  private Future<Json> start(Call call) {
    Limit limit = Limit.after((double) Fixtures.PATIENCE.toSeconds());
    return background(() -> transport.attempt(member, new Timeline(), call, limit, limit));
  }

  private Socket accept() throws IOException {
    Socket peer = fixtures.own(server.accept());
    peer.setSoTimeout(server.getSoTimeout());
    return peer;
  }

  /** Responds after the head of a request and two bytes, which are the body of {@link #call}. */
  private static void respond(Socket peer, String response) throws IOException {
    var request = new BufferedReader(new InputStreamReader(peer.getInputStream(), UTF_8));
    List<String> head = request.lines().takeWhile(line -> !line.isEmpty()).toList();
    assertEquals("POST /call HTTP/1.1", head.get(0));
    assertEquals(2, request.skip(2));

    peer.getOutputStream().write(response.getBytes(UTF_8));
  }
}
