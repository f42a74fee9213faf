"""What all stages of a zone change build on. `aspen.zones.edit.commit` runs the stages."""
