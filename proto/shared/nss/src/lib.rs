//! Name lookups with the system's resolver. `hickory-resolver` would not find the names from mDNS,
//! LDAP or `myhostname`, which builds from source resolve.
//!
//! A static glibc still loads the modules that `/etc/nsswitch.conf` names, such as `myhostname` or
//! `mdns4_minimal`, and with them the host's own glibc. If that is another version, the process
//! crashes. `server/packages/checks/name-lookups.sh` tests this with the libraries of a second
//! distribution.

pub mod lookups;

/// Restricts host name lookups to `/etc/hosts` and DNS, which glibc has built in since 2.34.
///
/// Call it at the start of `main`, and only in a statically linked binary: a dynamically linked one
/// should follow the host's configuration. Does nothing with other C libraries.
pub fn use_builtin_sources() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "glibc offers this setting only as a C function")]
    {
        use std::ffi::{c_char, c_int};

        // Declared in <nss.h>.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }

        // SAFETY: both arguments are NUL-terminated strings that live as long as the process.
        let result = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
        // With these arguments it fails only if memory is exhausted.
        assert_eq!(result, 0, "cannot configure host name lookups");
    }
}
