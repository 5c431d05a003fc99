package main

// These names are exported for external tests, which, unlike p2pctl itself, may import the configuration parser.

const ExistingMirrorAdvice = existingMirrorAdvice

var (
	Run                 = run
	ExistingMirrorsText = existingMirrorsText
)
