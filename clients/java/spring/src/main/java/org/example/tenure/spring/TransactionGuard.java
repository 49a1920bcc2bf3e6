package org.example.tenure.spring;

import java.util.ArrayList;
import java.util.List;
import org.example.tenure.Held;
import org.jspecify.annotations.Nullable;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Rolls back the transactions that are open when their thread loses its grant. Spring commits after
 * a checked exception, so the interrupt that announces a loss would otherwise commit half of the
 * work.
 */
final class TransactionGuard implements BeanPostProcessor, TransactionExecutionListener {
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    // Boot adds listeners only to the transaction managers that it creates.
    if (bean instanceof AbstractPlatformTransactionManager manager
        && !manager.getTransactionExecutionListeners().contains(this)) {
      var listeners = new ArrayList<>(manager.getTransactionExecutionListeners());
      listeners.add(this);
      manager.setTransactionExecutionListeners(listeners);
    }
    return bean;
  }

  @Override
  public void afterBegin(TransactionExecution transaction, @Nullable Throwable failure) {
    // The check of a savepoint would run at the outer commit, when its lock may have been released.
    if (failure == null
        && transaction instanceof TransactionStatus
        && transaction.isNewTransaction()
        && !transaction.isReadOnly()
        && TransactionSynchronizationManager.isSynchronizationActive()) {
      List<Runnable> checks =
          List.of(Held.commitCheck(), TenureLock.commitCheck(), TaskThread.current().commitCheck());
      TransactionSynchronizationManager.registerSynchronization(new Checks(checks));
    }
  }

  private record Checks(List<Runnable> checks) implements TransactionSynchronization {
    @Override
    public void beforeCommit(boolean readOnly) {
      checks.forEach(Runnable::run);
    }
  }
}
