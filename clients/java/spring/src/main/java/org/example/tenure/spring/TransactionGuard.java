package org.example.tenure.spring;

import java.util.ArrayList;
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
 * Rolls back transactions whose thread has lost its grant. Spring commits after a checked
 * exception, so the interrupt that announces a loss would otherwise commit half of the work.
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
      TransactionSynchronizationManager.registerSynchronization(new Check(Held.commitCheck()));
    }
  }

  private record Check(Runnable enclosingGrants) implements TransactionSynchronization {
    @Override
    public void beforeCommit(boolean readOnly) {
      enclosingGrants.run();
      TenureLock.checkThisThread();
    }
  }
}
