site_name: Trimaran
site_description: A durable message queue, replicated with Raft
strict: true
use_directory_urls: false
exclude_docs: /generate/
hooks: [docs/generate/site_hooks.py]

theme:
  name: material
  font: false  # system fonts: none are fetched from other hosts
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]

extra_css: [site.css]

markdown_extensions:
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.superfences:
      custom_fences:
        - name: diagram  # plain text that must not wrap; it needs no script
          class: diagram
          format: !!python/name:pymdownx.superfences.fence_code_format

# In strict mode, every warning fails the build.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Start:
      - start/quickstart.md
      - start/concepts.md
      - start/guarantees.md
      - start/comparison.md
  - Use:
      - Queues:
          - use/queues.md
          - use/ordering.md
          - use/failed-messages.md
          - use/message-lifetime.md
          - use/transactions.md
          - use/batches.md
      - Routing and delivery:
          - use/topics.md
          - use/schedules.md
          - use/push.md
          - use/streams.md
          - use/recipes.md
      - Python:
          - use/python.md
          - use/tasks.md
          - use/workers.md
          - use/workflows.md
          - use/pipelines.md
          - use/outbox.md
          - use/testing.md
      - Integrations:
          - use/celery.md
          - use/dramatiq-and-taskiq.md
          - use/django-and-fastapi.md
          - use/typescript.md
          - use/sqs.md
          - use/other-tools.md
          - use/migrating.md
  - Operate:
      - Deployment:
          - operate/deploy.md
          - operate/containers.md
          - operate/kubernetes.md
          - operate/tls.md
      - Administration:
          - operate/access-keys.md
          - operate/encryption.md
          - operate/definitions.md
          - operate/monitoring.md
      - Maintenance:
          - operate/membership.md
          - operate/upgrading.md
          - operate/backup.md
          - operate/recovery.md
  - Troubleshooting:
      - troubleshooting/symptoms.md
      - troubleshooting/runbooks.md
  - Reference:
      - Interfaces:
          - reference/cli.md
          - reference/http-api.md
          - reference/python-api.md
          - reference/stream.md
          - reference/writing-a-client.md
          - reference/errors.md
          - reference/problems.md
          - reference/metrics.md
      - Settings:
          - reference/configuration.md
          - reference/queue-settings.md
          - reference/limits.md
          - reference/input.md
      - Rare cases:
          - reference/queue-details.md
          - reference/routing-details.md
          - reference/python-details.md
          - reference/integration-details.md
          - reference/deployment-details.md
          - reference/administration-details.md
          - reference/maintenance-details.md
      - General:
          - reference/glossary.md
          - reference/compatibility.md
  - Internals:
      - Cluster:
          - internals/architecture.md
          - internals/replication.md
          - internals/time.md
          - internals/shards.md
          - internals/security-model.md
      - Components:
          - internals/storage.md
          - internals/queue-engine.md
          - internals/workflow-engine.md
          - internals/pusher.md
          - internals/backup.md
      - Development:
          - internals/performance.md
          - internals/testing.md
          - internals/changing.md
          - internals/releasing.md
