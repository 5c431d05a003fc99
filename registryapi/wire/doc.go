// Package wire implements the Registry API syntax shared by pulls and pushes. It parses URLs and writes lists and
// errors, but makes no decisions about access or content.
//
// Start with [ParseRequest], which parses a URL into a [Request], and [ErrorFor], which maps an error to an [Error]
// response. All types are plain values.
package wire
