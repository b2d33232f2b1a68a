class CreateBlog < ActiveRecord::Migration[6.1]
  def change
    create_table :posts do |t|
      t.string :title, index: { unique: true }
      t.decimal :price, precision: 8, scale: 2
      t.binary :image
      t.json :tags
      t.datetime :published_at, precision: 6
    end
    create_table :comments do |t|
      t.references :post, null: false, foreign_key: { on_delete: :cascade }
      t.text :body
    end
  end
end
