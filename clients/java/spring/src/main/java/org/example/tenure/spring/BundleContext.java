package org.example.tenure.spring;

import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.ssl.SslBundle;
import org.springframework.boot.ssl.SslBundles;

/** The keys and certificates of an SSL bundle, which follow its reloads. */
final class BundleContext implements Supplier<SSLContext> {
  private static final Log LOG = LogFactory.getLog(BundleContext.class);

  private volatile SSLContext context;

  BundleContext(BeanFactory beans, String name) {
    SslBundles bundles = beans.getBean(SslBundles.class);
    SslBundle bundle = bundles.getBundle(name);
    if (bundle.getOptions().isSpecified()) {
      LOG.warn("Tenure ignores the ciphers and enabled protocols of SSL bundle %s".formatted(name));
    }

    context = bundle.createSslContext();
    bundles.addBundleUpdateHandler(name, updated -> context = updated.createSslContext());
  }

  @Override
  public SSLContext get() {
    return context;
  }
}
