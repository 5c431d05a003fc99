// Package piece splits a blob into fixed-size pieces that can be verified independently, in any order, while hashing
// each byte only once.
//
// SHA-256 and SHA-512 (FIPS 180-4) process their input sequentially. The hash state after i pieces is called midstate
// i. To verify piece i, a node resumes hashing from midstate i and compares the result with midstate i+1. Midstate 0 is
// the standard initial value, and the last piece must produce the blob's digest. Once every piece matches, the digest
// is verified without a second pass. Until then the midstates cannot be trusted, because an attacker can forge a list
// in which all pieces but one pass verification.
//
// Start with List, which holds the midstates and is safe for concurrent use. Hasher and ListBuilder compute lists, and
// Bitmap tracks sets of pieces; these types are not safe for concurrent use.
package piece
