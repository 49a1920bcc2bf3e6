package org.example.tenure;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.BasicFileAttributes;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import org.jspecify.annotations.Nullable;

/** TLS settings from PEM files, which are read again when they change. */
final class TlsFiles implements Supplier<SSLContext> {
  private static final Pattern KEY =
      Pattern.compile("-----BEGIN (RSA |EC )?PRIVATE KEY-----([^-]+)-----END");

  private final @Nullable Path ca;
  private final @Nullable Path certificate;
  private final @Nullable Path key;
  private @Nullable SSLContext context;
  private String loadedVersion = "";

  TlsFiles(@Nullable Path ca, @Nullable Path certificate, @Nullable Path key) {
    this.ca = ca;
    this.certificate = certificate;
    this.key = key;
  }

  @Override
  public synchronized SSLContext get() {
    try {
      String version = version(ca) + version(certificate) + version(key);
      if (context == null || !version.equals(loadedVersion)) {
        SSLContext loaded = SSLContext.getInstance("TLS");
        loaded.init(
            certificate == null || key == null ? null : identity(certificate, key),
            ca == null ? null : trust(ca),
            null);
        context = loaded;
        loadedVersion = version;
      }
      return context;
    } catch (IOException | GeneralSecurityException | IllegalArgumentException e) {
      if (context == null) {
        throw new IllegalArgumentException("cannot load the TLS files: " + e, e);
      }
      Log.warning("cannot reload the TLS files, using the previous ones: " + e);
      return context;
    }
  }

  private static String version(@Nullable Path path) throws IOException {
    if (path == null) {
      return "";
    }
    BasicFileAttributes file = Files.readAttributes(path, BasicFileAttributes.class);
    return file.fileKey() + " " + file.lastModifiedTime() + " " + file.size();
  }

  private static TrustManager[] trust(Path ca) throws IOException, GeneralSecurityException {
    KeyStore store = emptyStore();
    for (Certificate trusted : readCertificates(ca)) {
      store.setCertificateEntry("ca-" + store.size(), trusted);
    }

    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return factory.getTrustManagers();
  }

  private static KeyManager[] identity(Path certificate, Path key)
      throws IOException, GeneralSecurityException {
    Certificate[] chain = readCertificates(certificate);
    Matcher pem = KEY.matcher(Files.readString(key, ISO_8859_1));
    Arguments.require(
        pem.find(),
        "%s has no unencrypted private key; convert it with `openssl pkcs8 -topk8 -nocrypt`",
        key);
    byte[] der = Base64.getMimeDecoder().decode(pem.group(2));
    var encoded =
        new PKCS8EncodedKeySpec(
            pem.group(1) == null ? der : Pkcs8.wrap(der, chain[0].getPublicKey()));
    PrivateKey secret =
        KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm()).generatePrivate(encoded);

    KeyStore store = emptyStore();
    store.setKeyEntry("client", secret, new char[0], chain);
    var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    factory.init(store, new char[0]);
    return factory.getKeyManagers();
  }

  private static Certificate[] readCertificates(Path path)
      throws IOException, GeneralSecurityException {
    // Files that were joined can have a byte-order mark or lack a newline between their sections.
    String text =
        Files.readString(path, ISO_8859_1)
            .replace("\u00ef\u00bb\u00bf", "")
            .replace("----------BEGIN", "-----\n-----BEGIN");
    var input = new ByteArrayInputStream(text.getBytes(ISO_8859_1));
    var certificates = CertificateFactory.getInstance("X.509").generateCertificates(input);
    Arguments.require(!certificates.isEmpty(), "%s contains no certificate", path);
    return certificates.toArray(new Certificate[0]);
  }

  private static KeyStore emptyStore() throws IOException, GeneralSecurityException {
    KeyStore store = KeyStore.getInstance("JKS");
    store.load(null, null);
    return store;
  }
}
