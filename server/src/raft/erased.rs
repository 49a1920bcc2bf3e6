//! Shares a value without showing its type's contents to the compiler.
//!
//! Each method of the API is a future that must be able to move between threads. To prove that, the
//! compiler visits every type that the future can reach, and it does so for each method again. For
//! openraft's types that took a third of the time in which this crate compiles.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

/// A shared value of type `T`. Clones share it.
pub struct Erased<T> {
    value: Arc<dyn Any + Send + Sync>,
    kind: PhantomData<fn() -> T>,
}

impl<T: Send + Sync + 'static> Erased<T> {
    pub fn new(value: T) -> Erased<T> {
        Erased { value: Arc::new(value), kind: PhantomData }
    }
}

impl<T: 'static> Deref for Erased<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.downcast_ref().expect("the value was created with type T")
    }
}

impl<T> Clone for Erased<T> {
    fn clone(&self) -> Erased<T> {
        Erased { value: self.value.clone(), kind: PhantomData }
    }
}
