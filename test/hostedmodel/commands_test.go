package hostedmodel

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"runtime"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// perform performs a step, and returns an error if the farm refuses it.
func (w *world) perform(s step, before view) error {
	if s.tag != "" {
		w.tags[s.tag] = true
	}
	isNew := s.image != "" && w.images[s.image] == nil
	if isNew {
		w.build(s)
	}

	var err error
	switch s.verb {
	case "push":
		err = w.push(s.tag, s.image)
	case "sign":
		err = w.sign(s)
	case "import":
		err = w.importImage(s)
	case "retag":
		_, err = w.command(imageapi.Retag, w.request(s))
	case "deploy":
		if isNew && isBase(s.image) {
			w.publish(s.image)
		}
		err = w.deploy(w.reference(s.tag, s.image))
	case "unpin":
		_, err = w.command(imageapi.Unpin, w.request(s))
	case "rollback":
		err = w.rollBack(s)
	case "keep":
		err = w.keep(s)
	case "block":
		q := w.request(s)
		q.Reason = testfarm.BlockReason
		_, err = w.command(imageapi.SetBlock, q)
	case "rm":
		_, err = w.command(imageapi.Remove, w.request(s))
	case "delete":
		err = w.deleteAsClient(s)
	case "undo":
		_, err = w.command(imageapi.Restore, w.request(s))
	case "erase":
		err = w.erase(s)
	case "run":
		err = w.run(s.image)
	case "prune":
		w.prune()
	case "backup":
		w.export()
	case "repair":
		_, err = w.server.Admin().ImportImages(w.t.Context(), imageapi.Import{Repair: true}, bytes.NewReader(w.archive))
	case "restore":
		w.restore(s)
	case "save":
		w.save()
	case "recover":
		w.recover()
	case "readerrors":
		w.failReads()
	case "damage":
		err = w.damage(s, before)
	case "servers": // see startWorld
	default:
		w.t.Fatalf("step %q has an unknown verb", s)
	}

	if s.has(crash) {
		w.cutPower()
	}
	return err
}

func (w *world) request(s step) imageapi.Request {
	return imageapi.Request{Images: []string{w.reference(s.tag, s.image)}}
}

// command runs an image command on the server. Faults end within their step, so any error other than a refusal fails
// the test.
func (w *world) command(c imageapi.Command, q imageapi.Request) (imageapi.Result, error) {
	r, err := w.server.Admin().RunImageCommand(w.t.Context(), c, q)
	refusal, isResponse := errors.AsType[*adminapi.Error](err)
	if err != nil && (!isResponse || refusal.Status >= http.StatusInternalServerError) {
		w.fatalf("%s %s = %v; want success or a refusal", c, q.Images, err)
	}
	return r.Result, err
}

func (w *world) push(tag, image string) error {
	return w.agent.Push(w.t.Context(), w.images[image], repositoryOf(image), tag, images.Auth{})
}

// sign pushes a new signature with a name such as "v1/signature7" or "v1/bundle7". Like cosign, it first checks that
// the image exists.
func (w *world) sign(s step) error {
	image := s.image
	if r := w.getManifest(image, w.images[image].Digest.String()); r.Status != http.StatusOK {
		return fmt.Errorf("status %d", r.Status)
	}

	if s.has(apart) {
		name := fmt.Sprint(image, "/bundle", len(w.images))
		bundle, err := images.Artifact(w.dir, w.images[image], "test/bundle", "test/bundle", []byte(name))
		testfarm.NoError(w.t, err)
		w.name(name, bundle)
		return w.push("", name)
	}

	signature := fmt.Sprint(image, "/signature", len(w.images))
	w.name(signature, w.buildPlatform(runtime.GOARCH, false, layerBytes))
	w.tags[w.signatureTag(image)] = true
	return w.push(w.signatureTag(image), signature)
}

func (w *world) importImage(s step) error {
	archive := testfarm.LayoutOf(w.t, w.images[s.image], w.reference(s.tag, "")).Tar(w.t)
	options := imageapi.Import{Replace: s.has(replace)}
	_, err := w.server.Admin().ImportImages(w.t.Context(), options, bytes.NewReader(archive))
	return err
}

// publish points the base tag on Docker Hub to an image.
func (w *world) publish(image string) {
	testfarm.NoError(w.t, w.images[image].AddTo(w.farm.Hub, basePath, baseTag))
	w.published = append(w.published, image)
}

// deploy sends the same requests as p2pctl warm --pin.
func (w *world) deploy(reference string) error {
	q := imageapi.Request{Images: []string{reference}, Hold: true}
	if err := w.warm(q); err != nil {
		return err
	}
	_, err := w.command(imageapi.SetPin, imageapi.Request{Images: q.Images})
	return err
}

// warm preloads an image, and waits until all hosts have it.
func (w *world) warm(q imageapi.Request) error {
	q.TTLSeconds = period.Seconds()
	q.MinHostsPercent = 100
	r, err := w.command(imageapi.Warm, q)
	if err != nil {
		return err
	}
	if !r.Started {
		return fmt.Errorf("preloading did not start: %+v", r.Hosts)
	}

	progress := imageapi.Request{Images: []string{r.Images[0].Name.String()}}
	for end := time.Now().Add(period / 2); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		r, err = w.command(imageapi.Progress, progress)
		testfarm.NoError(w.t, err)
		if r.Ready() == len(r.Hosts) {
			return nil
		}
	}

	if q.Hold {
		_, err = w.command(imageapi.ReleaseHolds, progress)
	}
	return errors.Join(fmt.Errorf("preloading did not finish: %+v", r.Hosts), err)
}

func (w *world) rollBack(s step) error {
	r, err := w.command(imageapi.Previous, w.request(s))
	if err != nil {
		return err
	}
	return w.deploy(r.Images[0].Name.String())
}

func (w *world) keep(s step) error {
	q := w.request(s)
	q.FollowPins = true
	if err := w.warm(q); err != nil {
		return err
	}
	_, err := w.command(imageapi.SetKeep, w.request(s))
	return err
}

func (w *world) run(image string) error {
	if err := w.pull(image); err != nil {
		return err
	}
	w.running[image] = true
	w.reportContainers()
	return nil
}

// pull pulls every platform of an image by digest, through the agent.
func (w *world) pull(image string) error {
	for _, m := range w.images[image].Manifests() {
		if r := w.getManifest(image, m.Digest.String()); !bytes.Equal(r.Body, m.Raw) {
			return fmt.Errorf("GET manifest %s: status %d: %s", m.Digest, r.Status, bytes.TrimSpace(r.Body))
		}
	}
	for _, b := range w.images[image].Blobs() {
		if err := w.agent.Pull(w.t.Context(), repositoryOf(image), b.Digest); err != nil {
			return err
		}
	}
	return nil
}

// getManifest requests a tag or digest through the agent, from the repository to which name belongs.
func (w *world) getManifest(name, reference string) testfarm.Reply {
	r := w.agent.Request(w.t.Context(), http.MethodGet, repositoryOf(name)+"/manifests/"+reference,
		testfarm.AcceptAll...)
	testfarm.NoError(w.t, r.Err)
	return r
}

// prune prunes twice, because the blobs of a deleted manifest remain for another grace period.
func (w *world) prune() {
	for _, wait := range []time.Duration{period + pollTime, 2 * period} {
		time.Sleep(wait)
		report, err := w.server.Admin().CollectGarbage(w.t.Context(), false)
		testfarm.NoError(w.t, err)
		for _, n := range report.Nodes {
			if n.Error != "" {
				w.fatalf("image prune failed on node %s: %s", n.ID, n.Error)
			}
		}
	}
}

// export saves all hosted and imported images in w.archive, and returns their number.
func (w *world) export() int {
	var archive bytes.Buffer
	all := imageapi.Export{Hosted: true, Imported: true}
	exported, err := w.server.Admin().ExportImages(w.t.Context(), all, &archive)
	testfarm.NoError(w.t, err)

	w.archive = archive.Bytes()
	return exported.Images
}

// restore recovers from two backup files, as docs/offline.md describes.
func (w *world) restore(s step) {
	var catalog bytes.Buffer
	_, err := w.server.Admin().BackUpCatalog(w.t.Context(), &catalog)
	testfarm.NoError(w.t, err)
	hasImages := w.export() > 0

	w.agent.Stop()
	for _, n := range w.farm.Servers() {
		n.Stop()
	}
	w.startFarm()

	testfarm.RestoreCatalog(w.t, w.farm, adminapi.Restore{Backup: &catalog})
	options := imageapi.Import{Replace: s.has(replace), Repair: s.has(repair) && hasImages}
	testfarm.ImportInto(w.t, w.farm, w.archive, options)
	w.reportContainers()
	time.Sleep(pollTime) // the server downloads the base images that are pinned, kept or running
}
