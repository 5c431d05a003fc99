// Package hostedmodel tests that clean-ups, restores and disk faults are safe for deployments of hosted images. It runs
// random stories of pushes, operators' commands and faults on a farm of one agent and one or three servers, in virtual
// time.
//
// The test does not predict what a step does. It records what clients see before and after each step (view_test.go),
// and compares the two views (properties_test.go):
//
//  1. Prunes and restores change no pin and move no tag. A prune deletes only tags that the retention rules allow, and
//     a restore loses only blocked images.
//  2. After a prune or restore, an emptied agent can pull every platform of each image that is tagged, pinned, kept,
//     running or a rollback target, with the upstream down, unless the operator removed or blocked it.
//  3. Prunes and restores keep a surviving tag's rollback target.
//  4. A blocked digest is never served or offered for rollback.
//  5. The newest keep_digests images that were pushed by digest survive.
//  6. An accepted command changes only what it names, and a refused command changes nothing.
//  7. A signature in a separate repository survives while its image is stored, and always if the image is a base image.
//  8. The newest keep_digests versions of the newest keep_tags tags survive, even if the tag has been deleted.
//  9. Read errors and repairable damage change nothing. Afterwards, an emptied agent can pull every stored image, and
//     no replica of a damaged layer is still damaged.
//  10. A deleted image is listed as restorable until it is restored or erased, or the farm is restored from a backup.
//  11. The agent serves neither the manifest nor the layers of a deleted image.
//  12. An undo succeeds unless the image is blocked. The image can then be pulled, has its tag unless that was reused,
//     and survives prunes.
//  13. An erased image is not listed, and its layers are gone from the disks.
//
// A recovery counts as a restore. A backup changes nothing, and leaves every backup in its directory intact.
//
// There are three exceptions, which the code marks with their letters:
//
//   - A: Deleting a tag, for example by removing its current image, ends the protection of its rollback target.
//   - B: A refused multi-platform push, or a client's deletion of an index, leaves untagged manifests, which count
//     towards keep_digests.
//   - C: A restore may pin an imported tag again, at the same digest.
//
// # Stories
//
// A seed determines a story (story_test.go). A failure prints the story as a command, which you can shorten and run:
//
//	go test ./test/hostedmodel -run StoryFlag -story 'push latest v1; push latest v2; rollback latest; restore'
//
// The images v1, v2 and so on belong to one hosted repository, as do all tags except "base". The tag "base" and the
// images b1, b2 and so on belong to a repository on Docker Hub, and these images share a layer. An image is built when
// a story first mentions it. These are the steps (commands_test.go, faults_test.go and undo_test.go):
//
//	servers            as the first step, use three servers instead of one
//	push [TAG] IMAGE   push by tag or digest; add "multi" for two platforms, and "onbase" to use the shared layer
//	push … large       push an image whose layer has three pieces
//	sign IMAGE         write or replace the image's sha256-….att tag, as cosign 2 does
//	sign IMAGE apart   push a signature without a tag to a separate repository, as cosign 3 does
//	import TAG IMAGE   p2pctl image import; add "replace" for --replace
//	retag TAG IMAGE    p2pctl image retag
//	deploy TAG IMAGE   p2pctl warm TAG@IMAGE --pin; a new base image is first published on Docker Hub
//	unpin TAG          p2pctl unpin
//	rollback TAG       p2pctl rollback
//	keep TAG|IMAGE     p2pctl warm --keep
//	block IMAGE        p2pctl image block --no-rollback
//	rm TAG|IMAGE       p2pctl image rm
//	delete TAG|IMAGE   send a client's DELETE request
//	undo IMAGE         p2pctl image restore
//	erase [IMAGE]      p2pctl image erase, with --all-deleted if there is no image
//	… crash            cut the servers' power as soon as the command has returned
//	run IMAGE          pull the image on the agent, and report a container that runs it
//	prune              wait for the retention periods to end, and run p2pctl image prune
//	backup             export all hosted and imported images
//	repair             p2pctl image import --repair, with the last exported archive
//	restore            back up the farm, and restore it into a new farm; add "replace" or "repair" for the import
//	save               p2pctl backup, after a run that fails at a random point while a server crashes (backup_test.go)
//	recover            save, lose all servers, and run p2pctl restore, which is interrupted at first
//	readerrors         restart the servers while their disks return read errors for five seconds
//	damage IMAGE       damage a different piece of a layer on each server, if it has enough pieces, and restart them
//	damage … repair    damage the same piece everywhere, and repair it from a backup; implied with one server
package hostedmodel
