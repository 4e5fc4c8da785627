// The static site has a manual, and simulates in WebAssembly. `kvraft tour` replaces this file.

export const IS_STATIC_SITE = true;
